"""What the name of a column says about its role, in English and Japanese."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Literal

PROMPT_WORDS = """
    prompt question query instruction request ask asked q input
    text sentence utterance message review comment title subject body article document user human customer source
    frage pregunta domanda pergunta вопрос 質問 問い 问题 問題 질문
"""
CONTEXT_WORDS = "input context passage background"
LABEL_WORDS = "label category class intent sentiment target"
COMPLETION_WORDS = f"""
    completion answer response reply output assistant bot agent solution a
    {LABEL_WORDS} summary translation result
    antwort respuesta réponse risposta resposta ответ 回答 答え 答案 答复 답변
"""
"""Words in column names, most indicative first. They order columns that are otherwise alike."""
ID_WORDS = "id ids idx index uuid guid qid pid docid docno"

Meaning = Literal[
    "question", "context", "detail", "body", "title", "asker", "system", "choices",
    "answer", "answerer", "derived", "class", "attribute", "rating",
    "remark", "property", "origin",
]  # fmt: skip
MEANINGS: dict[Meaning, str] = {
    # What a model is given.
    "question": """
        prompt question query instruction request ask asked input problem inquiry enquiry goal src
        frage pregunta domanda pergunta вопрос 问题 질문
    """,
    "context": "context ctx passage background evidence schema premise hypothesis claim knowledge",
    "detail": "aspect term word supplier vendor merchant payee",
    "body": """
        text sentence sent utterance message review comment body article document content description detail dialogue
        dialog conversation transcript tweet post sms email mail ticket complaint narrative feedback story paragraph
        statement phrase original issue report token
    """,
    "title": "title subject headline heading",
    "asker": "user human customer patient client source",
    "system": "system",
    "choices": "choice option ending candidate",
    # What it may learn to write.
    "answer": """
        completion answer ans response reply output solution target tgt resolution truth workaround remedy advice
        antwort respuesta réponse risposta resposta ответ 答案 答复 답변
    """,
    "answerer": "assistant bot agent gpt doctor operator chatbot",
    "derived": """
        summary highlight abstract tldr translation translated result sql code entity correction corrected simplified
        paraphrase rewrite rewritten extraction extracted json annotation expected correct gold
    """,
    "class": "label category class classification intent sentiment emotion polarity stance verdict",
    "attribute": """
        team queue department dept group topic theme genre type kind tag priority severity urgency spam decision
    """,
    "rating": "rating score star grade similarity",
    # What is known about a row.
    "remark": """
        note memo remark explanation exp rationale reason reasoning cot thinking support keyword distractor test
        justification
    """,
    "property": """
        language lang locale author speaker status state level difficulty domain country location channel gender age
        region
    """,
    "origin": """
        url uri link file filename path split set subset dataset dump license version model meta metadata provenance
        date time timestamp year month at by count length len size cost latency usage confidence start end offset page
        section parse toks embedding hash username person assignee reporter annotator reviewer phone address html
        upvote downvote retweet
    """,
}
"""The words that give a name each meaning, in the singular."""
_MEANING_OF: dict[str, Meaning] = {word: meaning for meaning, words in MEANINGS.items() for word in words.split()}
_WEAK: tuple[Meaning, ...] = ("body", "asker")
"""These give way to any other word of a name: `answer_text` is an answer."""
COMPOUNDS: dict[Meaning, str] = {
    "title": "(short|brief) description",
    "answer": "(resolution|close|closing|closure) (note|comment|summary)",
    "answerer": "(support|staff|ai|model) (message|text)",
    "origin": "user agent",
}
"""Patterns for the ends of names that mean something else than their last word."""
MARKUP_WORDS = "html markdown md"
LANGUAGE_WORDS = """
    en eng english ja jp jpn japanese de german fr french es spanish pt portuguese italian ru russian zh chinese
    ko korean ar arabic hindi vi vietnamese
"""

ROLE_WORDS = {
    "negative": "negative negatives neg negs rejected irrelevant wrong incorrect distractor distractors",
    "positive": "positive positives pos relevant chosen correct gold",
    "query": "query queries anchor question prompt",
    "document": """
        document documents doc docs passage passages answer answers response completion
        context contexts ctx ctxs paragraph chunk candidate candidates
    """,
    "text": "text texts sentence utterance content messages",
}
"""The names of texts in retrieval data. The first role that a name has a word of counts, and its first word wins."""
FILLER_WORDS = "hard easy mined random user search input sample example list"
RELEVANCE_WORDS = """
    label labels relevance relevances relevancy score scores rel qrel relevant duplicate dup match matches similar
    similarity sim related relatedness paraphrase grade rating judgment judgement target y selected clicked click
    correct same positive
"""
RELEVANCE_FILLER_WORDS = "is has binary gold human true"
NEGATING_WORDS = f"{ROLE_WORDS['negative']} not non bad"
CLASS_WORDS = "label category intent class topic sentiment tag target"
CLASS_FILLER_WORDS = "name text id"

JAPANESE = {
    "question": "質問 問い 問題 設問 問い合わせ 問合せ 問合わせ 問い合せ 相談 照会 クエリ",
    "instruction": "指示 命令 依頼",
    "prompt": "プロンプト",
    "input": "入力 原文 修正前 変換前 校正前",
    "context": "文脈 背景 前提 仮説 コンテキスト",
    "supplier": "取引先 支払先 仕入先",
    "text": "本文 文章 文 テキスト 内容 発話 発言 記事 レビュー 口コミ 感想 意見 投稿 ツイート メッセージ 会話 対話",
    "description": "詳細 説明 摘要 症状 事象 現象 自由記述",
    "document": "文書",
    "comment": "コメント",
    "subject": "件名",
    "title": "タイトル 題名 見出し 表題 商品名 品名",
    "user": "ユーザー ユーザ 顧客 客様",
    "system": "システム",
    "choice": "選択肢",
    "answer": "回答 解答 答え 正解 正答 答",
    "response": "応答 返答 返信 案内文",
    "resolution": "対応 対処 対策 処置 解決策 解決方法",
    "advice": "助言 アドバイス",
    "wrong": "不正解 誤答",
    "output": "出力 修正後 変換後 校正後",
    "assistant": "アシスタント オペレーター オペレータ",
    "summary": "要約 概要 要旨",
    "translation": "翻訳 訳文 英訳 和訳",
    "result": "結果",
    "label": "ラベル",
    "category": "カテゴリー カテゴリ 分類 クラス 勘定科目",
    "intent": "意図 インテント",
    "sentiment": "感情 極性 ポジネガ ネガポジ",
    "team": "部署 部門 チーム 担当課 窓口",
    "type": "種別 種類 区分 ジャンル トピック タイプ 分野 大項目 中項目 小項目",
    "tag": "タグ",
    "priority": "優先度 緊急度 重要度",
    "decision": "判定",
    "rating": "評価 評点 点数 スコア 満足度 類似度 関連度",
    "note": "備考 メモ 解説 理由 補足 キーワード",
    "cause": "原因",
    "gender": "性別",
    "age": "年齢 年代",
    "status": "状況 状態 ステータス 難易度 言語",
    "person": "者 氏名 名前 姓 問い合わせ先 問い合わせ元 連絡先",
    "address": "住所 アドレス",
    "date": "日時 日付 時刻 時間 年月日",
    "link": "出典 リンク ページ ファイル",
    "count": "件数 回数 文字数",
    "id": "番号 連番 項番",
    "related": "関連 類似",
    "name": "名",
    "english": "英文 英語",
    "japanese": "和文 日本語",
    "order": "注文",
}
"""Japanese has no spaces, so these are looked for within a name, the longest first."""
_ENGLISH_OF = {term: word for word, terms in JAPANESE.items() for term in terms.split()}
_JAPANESE_TERM = re.compile("|".join(sorted(_ENGLISH_OF, key=len, reverse=True)))
_PARTICLES = ("お", "ご", "の")


def split_words(column: str) -> list[str]:
    """`userQuestion_1` -> `user`, `question`."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", column)
    return [word.casefold() for word in re.findall(r"[^\W\d_]+", spaced)]


def translate_words(column: str) -> list[str]:
    """`split_words`, with English for Japanese: `お問い合わせID` -> `question`, `id`."""
    name = unicodedata.normalize("NFKC", column).replace("CoT", "Cot")
    name = _JAPANESE_TERM.sub(lambda match: f" {_ENGLISH_OF[match[0]]} ", name)
    name = re.sub(r"[\u3040-\u9fff]+", r" \g<0> ", name)
    return [word for word in split_words(name) if word not in _PARTICLES]


def to_singular(word: str) -> str:
    """The singular of a known word; any other word is returned unchanged."""
    forms = (word, word.removesuffix("s"), word.removesuffix("es"), re.sub("ies$", "y", word))
    return next((form for form in forms if form in _MEANING_OF), word)


def find_meaning(words: Sequence[str]) -> Meaning | None:
    """The meaning of a name's last known word, which is what the name is about: `answer_date` is a date."""
    words = [to_singular(word) for word in words]
    if words in (["q"], ["a"]):
        return "question" if words == ["q"] else "answer"
    if len(words) > 1 and words[-1] in MARKUP_WORDS.split():  # `answer_html` is an answer
        return find_meaning(words[:-1]) or "origin"
    for meaning, pattern in COMPOUNDS.items():
        if re.fullmatch(pattern, " ".join(words[-2:])):
            return meaning

    meanings: list[Meaning] = [_MEANING_OF[word] for word in words if word in _MEANING_OF]
    if not meanings:
        return None
    if words[-1] == "reference" and meanings == ["asker"]:  # `human_reference` is not what a human asked
        return None
    if "system" in meanings and set(meanings) <= {"system", "question", "body"}:
        return "system"
    if words[-1] == "name" and meanings[-1] in ("asker", "answerer"):
        return "origin"
    if words[-1] == "code" and len(words) > 1 and meanings[0] in ("class", "attribute", "property"):
        return meanings[0]
    if words[0] in ("similar", "related", "alternate", "alternative"):
        return "remark"
    if meanings[-1] == "body":  # `page_content` is no page
        meanings = [meaning for meaning in meanings if meaning not in ("origin", "property", "attribute")]
    if meanings[-1] in ("attribute", "rating") and meanings[0] in ("origin", "property"):  # `file_type`
        return meanings[0]
    if "question" in meanings and meanings[-1] == "derived":  # `input_code`
        return "question"
    if meanings[-1] == "asker" and len(meanings) > 1:  # `answer_source`
        return "asker"
    strong: list[Meaning] = [meaning for meaning in meanings if meaning not in _WEAK]
    return (strong or meanings)[-1]


def find_by_name(columns: Iterable[str], words: str) -> str | None:
    """The column whose name has the most indicative of `words`; ties go to the name with the fewest words."""
    order = {word: rank for rank, word in enumerate(words.split())}
    split = {column: split_words(column) for column in columns}
    candidates = [(order[word], len(parts), name) for name, parts in split.items() for word in parts if word in order]
    return min(candidates)[-1] if candidates else None
