"""The headers and cell types of public datasets and exports, with made-up rows, and what a job should learn from each.

A source is a GitHub repository and a path in it. `hub:NAME` stands for `datasets/NAME/dataset_infos.json` of
huggingface/datasets at d7dfbc83. Where a source gives only names or `string`, the cells follow what the column is for.
The expected roles are model-labelled, and the guess was written with these headers at hand.
"""

from __future__ import annotations

import csv
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

NUM_ROWS = 30
ENGLISH = "river lamp garden ticket window orange train paper cloud market bridge letter stone engine winter coat"
JAPANESE = "川辺 電灯 庭園 切符 窓際 蜜柑 列車 用紙 雨雲 市場 鉄橋 手紙 小石 機械 真冬 上着"


@dataclass(frozen=True)
class Table:
    source: str
    header: str
    """`NAME=CELLS, ...`. A name after `<` belongs in the prompt, after `>` it is the answer, after `~` plain text."""
    suffix: str = ".jsonl"
    is_japanese: bool = False
    stops: bool = False
    """Whether the guess asks for a mapping."""

    def list_marked(self, mark: str) -> list[str]:
        return [part[1:].partition("=")[0] for part in self.header.split(", ") if part.startswith(mark)]

    def make_rows(self) -> list[dict[str, Any]]:
        rows: list[dict[str, Any]] = [{} for _ in range(NUM_ROWS)]
        for part in self.header.split(", "):
            name, _, cells = part.lstrip("<>~").partition("=")
            random = Random(name)
            for index, row in enumerate(rows):
                row[name] = _make_cell(cells, index, row, random, is_japanese=self.is_japanese)
        return rows

    def write(self, folder: Path) -> Path:
        rows = self.make_rows()
        path = folder / f"table{self.suffix}"
        with path.open("w", encoding="utf-8", newline="") as file:
            if self.suffix == ".jsonl":
                file.writelines(json.dumps(row) + "\n" for row in rows)
            else:
                writer = csv.writer(file, delimiter="\t" if self.suffix == ".tsv" else ",")
                writer.writerows([list(rows[0]), *(row.values() for row in rows)])
        return path


def _make_cell(cells: str, index: int, row: dict[str, Any], random: Random, *, is_japanese: bool) -> Any:
    """`cells` is a kind, labels like `a|b`, a number of classes, or `@` with the columns that are repeated."""
    if "|" in cells:
        return random.choice(cells.strip("|").split("|"))
    if cells.isdigit():
        return random.randrange(int(cells))
    if cells.startswith("@"):
        return " ".join(row[name] for name in cells[1:].split("+"))

    def phrase(count: int = 2) -> str:
        words = random.choices((JAPANESE if is_japanese else ENGLISH).split(), k=count)
        return ("の" if is_japanese else " ").join(words)

    def sentence(count: int = 9) -> str:
        return phrase(count) + ("です。" if is_japanese else ".")

    kinds: dict[str, Callable[[], Any]] = {
        "row": lambda: index,
        "int": lambda: random.randrange(10**6),
        "float": lambda: round(5 * random.random(), 2),
        "bool": lambda: random.random() < 0.5,
        "id": lambda: f"{random.getrandbits(48):x}-{index}",
        "url": lambda: f"https://example.org/{index}",
        "date": lambda: f"2024-03-{1 + index % 28:02} 09:30:00",
        "empty": lambda: "",
        "name": phrase,
        "title": lambda: phrase(5),
        "text": sentence,
        "long": lambda: sentence(120),
        "sql": lambda: f"SELECT count(*) FROM shop WHERE size > {index}",
        "one": lambda: [phrase()],
        "list": lambda: [phrase(3) for _ in range(4)],
        "ints": lambda: random.choices(range(9), k=4),
        "letter": lambda: [random.choice("abcd")],
        "spans": lambda: {"text": [phrase()], "answer_start": [index]},
        "lettered": lambda: {"text": [phrase(3) for _ in range(4)], "label": list("ABCD")},
        "entities": lambda: [{"name": phrase(), "span": [0, 4], "type": "place"}],
        "object": lambda: {"city": phrase(), "count": index},
        "pair": lambda: {"en": f"This is box {index}.", "ja": sentence()},
        "ask": lambda: [{"role": "user", "content": sentence()}],
        "reply": lambda: {"role": "assistant", "content": sentence()},
        "chat": lambda: [*kinds["ask"](), kinds["reply"]()],
        "completions": lambda: [{"index": 0, "message": kinds["reply"]()}],
    }
    return kinds[cells]()


TABLES = [
    Table("hub:squad", "id=id, title=Rome|Jazz, <context=long, <question=text, >answers=spans"),
    Table("hub:gsm8k", "<question=text, >answer=text"),
    Table("hub:imdb", "<text=long, >label=2"),
    Table("hub:dbpedia_14", ">label=5, <title=name, <content=text"),
    Table(
        "hub:yahoo_answers_topics",
        "id=row, >topic=5, <question_title=text, <question_content=text, <best_answer=long",
        stops=True,
    ),
    Table("hub:snli", "<premise=text, <hypothesis=text, >label=3"),
    Table(
        "hub:multi_nli",
        "promptID=int, pairID=id, <premise=text, premise_binary_parse=text, premise_parse=text, "
        "<hypothesis=text, hypothesis_binary_parse=text, hypothesis_parse=text, genre=travel|fiction, "
        ">label=3",
    ),
    Table("hub:glue (qqp)", "<question1=text, <question2=text, >label=2, idx=row"),
    Table("hub:glue (sst2)", "<sentence=title, >label=2, idx=row"),
    Table("hub:glue (qnli)", "<question=text, <sentence=text, >label=2, idx=row"),
    Table("hub:boolq", "<question=title, >answer=bool, <passage=long"),
    Table("hub:cnn_dailymail", "<article=long, >highlights=text, id=id"),
    Table("hub:xsum", "<document=long, >summary=text, id=int"),
    Table("hub:samsum", "id=int, <dialogue=long, >summary=text"),
    Table("hub:billsum", "<text=long, >summary=text, title=text"),
    Table("hub:scientific_papers", "<article=long, >abstract=text, section_names=title"),
    Table("hub:aeslc", "<email_body=long, >subject_line=title", stops=True),
    Table("hub:ai2_arc", "id=id, <question=text, <choices=lettered, >answerKey=A|B|C|D"),
    Table("hub:commonsense_qa", "id=id, <question=text, question_concept=name, <choices=lettered, >answerKey=A|B|C|D"),
    Table(
        "hub:hellaswag",
        "ind=int, activity_label=Baking|Rowing, ctx_a=text, ctx_b=name, <ctx=@ctx_a+ctx_b, <endings=list,"
        " source_id=id, split=train|, split_type=indomain|, >label=0|1|2|3",
    ),
    Table("hub:piqa", "<goal=text, <sol1=text, <sol2=text, >label=2"),
    Table("hub:winogrande", "<sentence=text, <option1=name, <option2=name, >answer=1|2"),
    Table(
        "hub:sciq",
        "<question=text, distractor3=name, distractor1=name, distractor2=name, >correct_answer=name, support=long",
    ),
    Table("hub:race", "example_id=id, <article=long, >answer=A|B|C|D, <question=text, <options=list"),
    Table("hub:hendrycks_test", "<question=text, <choices=list, >answer=4"),
    Table(
        "hub:medmcqa",
        "id=id, <question=text, <opa=name, <opb=name, <opc=name, <opd=name, >cop=4, "
        "choice_type=single|multi, exp=long, subject_name=Anatomy|Surgery, topic_name=name",
    ),
    Table(
        "hub:social_i_qa", "<context=text, <question=text, <answerA=name, <answerB=name, <answerC=name, >label=1|2|3"
    ),
    Table("hub:aqua_rat", "<question=text, <options=list, rationale=text, >correct=A|B|C|D"),
    Table(
        "hub:pubmed_qa",
        "pubid=int, <question=text, <context=object, long_answer=text, >final_decision=yes|no|maybe",
        stops=True,
    ),
    Table("hub:wiki_qa", "question_id=id, <question=text, document_title=name, <answer=text, >label=2", stops=True),
    Table("hub:nq_open", "<question=title, >answer=list", stops=True),
    Table("hub:conll2003", "id=row, <tokens=list, pos_tags=ints, chunk_tags=ints, >ner_tags=ints", stops=True),
    Table("hub:sms_spam", "<sms=text, >label=2"),
    Table("hub:trec", "<text=text, >coarse_label=3, fine_label=8", stops=True),
    Table("hub:clinc_oos", "<text=title, >intent=8"),
    Table("hub:app_reviews", "package_name=org.maps|org.notes, <review=text, date=date, >star=5"),
    Table(
        "hub:hate_speech_offensive",
        "count=4, hate_speech_count=3, offensive_language_count=3, neither_count=3, >class=3, <tweet=text",
    ),
    Table(
        "hub:spider",
        "db_id=shop|farm, >query=sql, <question=text, query_toks=list, query_toks_no_value=list, question_toks=list",
    ),
    Table(
        "hub:mbpp",
        "task_id=row, <text=text, >code=title, test_list=list, test_setup_code=empty, challenge_test_list=empty",
    ),
    Table("hub:competition_math", "<problem=text, level=Level 1|Level 2, type=Algebra|Geometry, >solution=long"),
    Table("hub:e2e_nlg", "<meaning_representation=title, >human_reference=text", stops=True),
    Table("hub:common_gen", "concept_set_idx=row, <concepts=list, >target=text"),
    Table("hub:wikipedia", "id=int, url=url, title=name, ~text=long"),
    Table("hub:c4", "~text=long, timestamp=date, url=url"),
    Table(
        "hub:cc_news",
        "title=title, ~text=long, domain=a.example|b.example, date=date, description=text, url=url, image_url=url",
        stops=True,
    ),
    Table(
        "openai/openai-cookbook examples/data/labelled_transactions.csv",
        "Date=date, <Supplier=name, <Description=Roof repair|Old maps|Water, Transaction value (£)=int, "
        ">Classification=Building|Archive|Other",
        ".csv",
    ),
    Table(
        "bitext/customer-support-llm-chatbot-training-dataset README.md",
        "<context=shop|, role=helper|, <instruction=text, intent=cancel|track, entity_type=order|city, "
        "entity_value=id, start_offset=9, end_offset=9, category=ORDER|REFUND, tags=B|BL|BQ, "
        ">response=text",
        ".csv",
    ),
    Table(
        "Czesare/Thesis-Repo-ChaosToClarity Data/README.md",
        "task_number=id, task_id=int, title=name, description=text, <combined_text=@title+description, "
        ">Issue Type=Network|Printer",
        ".csv",
    ),
    Table(
        "Siddhantthakur132/AI-Enhanced-Customer-Support-System README.md",
        "ID=int, <Subject=title, <Body=long, >Answer=long, Type=Issue|Inquiry, Queue=Web|Billing, "
        "Priority=High|Low, Language=en|de, Business Type=Retail|Bank, tag_1=Login|Outage",
        ".csv",
    ),
    Table(
        "yahoojapan/JGLUE datasets/jcommonsenseqa-v1.3",
        "q_id=row, <question=text, <choice0=name, <choice1=name, <choice2=name, <choice3=name, <choice4=name, >label=5",
        is_japanese=True,
    ),
    Table(
        "yahoojapan/JGLUE datasets/jnli-v1.3",
        "sentence_pair_id=row, yjcaptions_id=id, <sentence1=text, <sentence2=text, "
        ">label=neutral|entailment|contradiction",
        is_japanese=True,
    ),
    Table(
        "yahoojapan/JGLUE datasets/jsts-v1.3",
        "sentence_pair_id=row, yjcaptions_id=id, <sentence1=text, <sentence2=text, >label=float",
        is_japanese=True,
    ),
    Table(
        "stockmarkteam/ner-wikipedia-dataset README.md", "curid=int, <text=text, >entities=entities", is_japanese=True
    ),
    Table(
        "Language-Media-Lab/commonsense-moral-ja data/data_test.csv",
        "=row, <sent=title, >label=2",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "osekilab/JCoLA data/jcola-v1.0/in_domain_train-v1.0.tsv",
        "uid=int, source=Abe_2001|Ito_1990, >label=2, diacritic=g|*, <sentence=text, original=@sentence",
        ".tsv",
        is_japanese=True,
    ),
    Table(
        "nlp-waseda/JMMLU JMMLU/abstract_algebra.csv (no header)",
        "箱はいくつあるか。=text, 三つ=name, 四つ=name, 五つ=name, 六つ=name, C=A|B|C|D",
        ".csv",
        is_japanese=True,
        stops=True,
    ),
    Table(
        "jungokasai/IgakuQA data/2018/112-A.jsonl",
        "problem_id=id, <problem_text=text, <choices=list, text_only=bool, >answer=letter, points=1|",
        is_japanese=True,
    ),
    Table(
        "ghmagazine/llm-book chapter07 (news)",
        "url=url, date=date, <title=title, <content=long, >category=sports|movies|it",
        is_japanese=True,
    ),
    Table(
        "ghmagazine/llm-book chapter08 (paragraphs)",
        "id=id, pageid=int, revid=int, paragraph_index=5, title=name, section=歴史|地理, ~text=text, html_tag=p|li",
        is_japanese=True,
    ),
    Table("ghmagazine/llm-book chapter11 (conversations)", ">conversation=chat", is_japanese=True),
    Table(
        "ghmagazine/llm-book chapter12 (preferences)",
        "id=row, category=旅行|料理, <prompt=text, >chosen=text, rejected=text",
        is_japanese=True,
    ),
    Table("wasabi1018/hitorigoto src/types/FAQData.ts", "id=row, <question=text, >answer=text", is_japanese=True),
    Table("hub:opus100 (en-ja)", ">translation=pair", is_japanese=True, stops=True),
    Table("hub:paws-x (ja)", "id=row, <sentence1=text, <sentence2=text, >label=2", is_japanese=True),
    Table(
        "hub:snow_simplified_japanese_corpus",
        "ID=row, <original_ja=text, >simplified_ja=text, original_en=text",
        is_japanese=True,
    ),
    Table(
        "hub:amazon_reviews_multi (ja)",
        "review_id=id, product_id=id, reviewer_id=id, >stars=5, <review_body=text, <review_title=name, "
        "language=ja|, product_category=book|toy",
        is_japanese=True,
        stops=True,
    ),
]
EXPORTS = [
    Table(
        "AnandkumarMall/IT-Ticket-Resoultion data/tickets.csv",
        "ticket_id=row, <description=title, category=VPN|Email|Access, priority=High|Low, >resolution=title",
        ".csv",
        stops=True,
    ),
    Table(
        "Aswin-Cheerngodan/Smart-Support-AI data/tickets.csv",
        "ticket_id=id, <query=My card was refused again!|Where do I change my address?, >category=Order|Login and "
        "Account, created_at =date",
        ".csv",
    ),
    Table(
        "Bharatigupta/FUTURE_ML_02 data/tickets.csv",
        "<ticket_text=title, >category=Billing|Technical, priority=High|Low",
        ".csv",
    ),
    Table("GDhanasree/AutoResolveAI data/tickets.csv", "<ticket_text=text, >label=payment|api_failure", ".csv"),
    Table(
        "Aditya10507/Support-Ticket-Decision-assistant data/tickets.csv",
        "ticket_id=row, customer_id=id, customer_name=Ann|Raj|Mei, <message=text, <order_value_inr=int, "
        "<days_since_delivery=15, <days_since_dispatch=15, <product_type=food|non_food, "
        "<opened_status=opened|unopened, <order_status=delivered|dispatched, issue_type=damaged|return, "
        ">resolved_action=APPROVE_RETURN|REQUEST_PHOTOS",
        ".csv",
        stops=True,
    ),
    Table(
        "Antriksh1Tyagi/COLLEGEBUDDY data/faq.csv",
        "<Question=text, >Answer=text, Category=General|Syllabus, Keywords=name, Source=Handbook|Calendar",
        ".csv",
    ),
    Table(
        "Cassia1225/sakura-hackathon data/faq.csv",
        "faq_id=id, category=給与|残業, <question=text, >answer=text, source=title, related_faq=id",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: ServiceNow incidents",
        "number=id, <short_description=title, <description=text, category=Network|Software, subcategory=VPN|Email, "
        "priority=1|2|3, state=Closed|Resolved, assignment_group=Desk|Database, >close_notes=text, "
        "sys_created_on=date",
        stops=True,
    ),
    Table(
        "quoted: ServiceNow incidents, few fields",
        "number=id, <short_description=title, assignment_group=Desk|Database, >close_notes=text, "
        "state=Closed|Resolved, priority=1|2|3",
    ),
    Table(
        "quoted: CFPB consumer complaints",
        "Date received=date, >Product=Mortgage|Credit card, Sub-product=Store card|Home loan, Issue=Billing "
        "dispute|Late fee, Sub-issue=Not mine|Paid already, <Consumer complaint narrative=long, Company public "
        "response=The company has answered the customer and chooses to say nothing in public|The company believes "
        "that it acted within the contract and the law, Company=name, State=CA|NY, ZIP code=int, Tags=empty, "
        "Submitted via=Web|Phone, Date sent to company=date, Company response to consumer=Closed with "
        "explanation|In progress, Timely response?=Yes|No, Complaint ID=int",
        ".csv",
        stops=True,
    ),
    Table(
        "quoted: Google Play reviews",
        "reviewId=id, userName=name, userImage=url, <content=text, score=5, thumbsUpCount=9, "
        "reviewCreatedVersion=1.2.0|1.3.1, at=date, >replyContent=text, repliedAt=date",
        ".csv",
    ),
    Table(
        "quoted: Counsel Chat",
        "questionID=row, <questionTitle=title, <questionText=text, questionLink=url, topic=anxiety|parenting, "
        "therapistInfo=title, therapistURL=url, >answerText=long, upvotes=4, views=int",
        ".csv",
    ),
    Table(
        "quoted: Twitter US Airline Sentiment",
        "tweet_id=int, >airline_sentiment=negative|neutral|positive, airline_sentiment_confidence=float, "
        "negativereason=Late Flight|Lost Luggage, negativereason_confidence=float, airline=North|South, "
        "airline_sentiment_gold=empty, name=name, negativereason_gold=empty, retweet_count=3, <text=text, "
        "tweet_coord=empty, tweet_created=date, tweet_location=name, user_timezone=Eastern Time|Quito",
        ".csv",
    ),
    Table(
        "quoted: gretelai/synthetic_text_to_sql",
        "id=row, domain=forestry|retail, sql_complexity=basic SQL|single join, <sql_prompt=text, "
        "<sql_context=text, >sql=sql, sql_explanation=text",
    ),
    Table("quoted: a medical chatbot's dialogues", "<Description=title, <Patient=long, >Doctor=long", ".csv"),
    Table(
        "quoted: Amazon Fine Food Reviews",
        "Id=row, ProductId=id, UserId=id, ProfileName=name, HelpfulnessNumerator=4, HelpfulnessDenominator=5, "
        ">Score=1|2|3|4|5, Time=int, <Summary=title, <Text=long",
        ".csv",
        stops=True,
    ),
    Table(
        "quoted: Loghub HDFS",
        "LineId=row, Date=081109|081110, Time=int, Pid=int, Level=INFO|WARN, "
        "Component=dfs.DataNode|dfs.FSNamesystem, <Content=text, EventId=E1|E2, >EventTemplate=Sent block <*> of "
        "size <*> to <*>|Worker <*> for block <*> has ended",
        ".csv",
    ),
    Table(
        "quoted: MTSamples",
        "=row, <description=text, >medical_specialty=Radiology|Surgery, sample_name=name, <transcription=long, "
        "keywords=title",
        ".csv",
        stops=True,
    ),
    Table(
        "quoted: MTS-Dialog",
        "ID=row, section_header=GENHX|ALLERGY, >section_text=text, <dialogue=long",
        ".csv",
        stops=True,
    ),
    Table(
        "quoted: a chatbot's log",
        "id=row, date=date, time=09:30:00|10:15:00, ip_address=192.0.2.1|192.0.2.7, session_id=id, "
        "<user_message=text, >bot_response=text, language=en|ar, response_time_ms=int, contains_violation=bool, "
        "violation_type=empty",
        ".csv",
    ),
    Table(
        "quoted: a chatbot's transcripts",
        "session_id=id, <user_message=text, >bot_response=long, sources_used=title, timestamp=date",
        ".csv",
    ),
    Table("quoted: Ragas", "<question=text, <contexts=list, answer=text, >ground_truths=one", stops=True),
    Table("quoted: SuperGLUE BoolQ", "<question=title, <passage=long, idx=row, >label=2"),
    Table(
        "quoted: a clinic's FAQ", "カテゴリ=予約|料金, <質問=text, >回答=text, 参照URL=url", ".csv", is_japanese=True
    ),
    Table(
        "quoted: sample inquiries",
        "ID=row, <サンプル 問い合わせ文=text, >サンプル 応答文=text",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a sheet of inquiries",
        "=empty, <問い合わせ内容=text, 種類=予約|料金, >回答=text, 対応・留意点=text",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a contact form",
        "ID=row, 姓=佐藤|鈴木|田中, 名=name, 性別=男性|女性, メールアドレス=id, 電話番号=int, 住所=title, "
        "建物名=name, >お問い合わせの種類=商品の交換について|その他, <お問い合わせ内容=text, 作成日時=date",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a list of faults",
        "障害番号=id, 機能=検索|登録, <障害内容=text, 原因=text, >対策=text, 横展開=要|不要, 状態=完了|対応中",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: Redmine issues",
        "#=row, >トラッカー=バグ|機能, ステータス=新規|終了, <題名=title",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a quiz",
        "No=row, 分野1-分野2=法規|技術, <問題文=text, <選択肢1=name, <選択肢2=name, <選択肢3=name, <選択肢4=name, "
        ">正解番号=1|2|3|4, 解説=text",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: Money Forward ME",
        "計算対象=1|, 日付=date, <内容=name, 金額（円）=int, 保有金融機関=現金|銀行, >大項目=食費|交通費, "
        "中項目=食料品|外食|電車, メモ=empty, 振替=0|, ID=id",
        ".csv",
        is_japanese=True,
        stops=True,
    ),
    Table(
        "quoted: a sheet of chats",
        "タイムスタンプ=date, スタッフ名=佐藤|鈴木, 役職=店長|社員, <ユーザー発言=text, >AI回答=long, "
        "モデル=small|large",
        ".csv",
        is_japanese=True,
    ),
]
"""Mostly exports of help desks, FAQs and logs. `quoted:` marks a header that a search found in public code or
documentation on GitHub, without the name of the repository. Some wide headers lack a few columns."""

SECOND_SAMPLE = [
    Table("hub:anli", "uid=id, <premise=long, <hypothesis=text, >label=3, reason=text"),
    Table(
        "hub:cosmos_qa",
        "id=id, <context=long, <question=text, <answer0=title, <answer1=title, <answer2=title, <answer3=title, "
        ">label=4",
    ),
    Table(
        "hub:qasc",
        "id=id, <question=text, <choices=lettered, >answerKey=A|B|C|D, fact1=text, fact2=text, combinedfact=text, "
        "formatted_question=@question+fact1",
        stops=True,
    ),
    Table(
        "hub:math_qa",
        "<Problem=text, Rationale=long, <options=text, >correct=a|b|c|d|e, annotated_formula=title, "
        "linear_formula=title, category=gain|general|physics",
        stops=True,
    ),
    Table("hub:ropes", "id=int, <background=long, <situation=long, <question=text, >answers=spans", stops=True),
    Table(
        "hub:health_fact",
        "claim_id=int, <claim=text, date_published=date, explanation=long, fact_checkers=name, <main_text=long, "
        "sources=url, >label=4, subjects=name",
    ),
    Table("hub:medical_questions_pairs", "dr_id=9, <question_1=text, <question_2=text, >label=2"),
    Table("hub:jfleg", "<sentence=text, >corrections=list", stops=True),
    Table("hub:code_x_glue_cc_code_refinement", "id=row, <buggy=text, >fixed=text", stops=True),
    Table(
        "hub:esnli",
        "<premise=text, <hypothesis=text, >label=3, explanation_1=text, explanation_2=empty, explanation_3=empty",
    ),
    Table(
        "hub:reddit_tifu",
        "ups=int, num_comments=int, upvote_ratio=float, score=int, <documents=long, >tldr=text, title=title",
        stops=True,
    ),
    Table(
        "hub:art",
        "<observation_1=text, <observation_2=text, <hypothesis_1=text, <hypothesis_2=text, >label=1|2",
        stops=True,
    ),
    Table(
        "quoted: m_mmlu",
        "<instruction=text, <option_a=name, <option_b=name, <option_c=name, <option_d=name, >answer=A|B|C|D, id=id",
    ),
    Table("quoted: instructions with links", "<instruction=text, >output=long, url=url"),
    Table("quoted: DialogSum", "id=id, <dialogue=long, >summary=text, topic=name"),
    Table(
        "quoted: solutions with reasoning", "id=id, <question=text, reasoning_chain=long, >answer=int, is_correct=True|"
    ),
    Table(
        "quoted: the complexity of queries",
        "id=id, <text=text, domain=science|law|code, source=forum|exam, subject=physics|tax|python|biology, "
        ">ground_truth=LOW|MEDIUM|HIGH",
    ),
    Table(
        "quoted: rated tickets",
        "id=id, language=en|es, agent=Ann|Raj|Li, <customer_message=text, >agent_response=text, rating=5, "
        "resolution_time_minutes=int",
        ".csv",
    ),
    Table(
        "quoted: Dialogflow transcripts",
        "session_id=id, position=6, <user_utterance=text, >agent_response=text, "
        "source_flow_display_name=Start|Billing, source_page_display_name=Welcome|Pay, "
        "flow_display_name=Start|Billing, page_display_name=Welcome|Pay",
        ".csv",
    ),
    Table("quoted: phishing mails", "sender=id, <subject=title, <body=long, >expected=Phishing|Legitimate", ".csv"),
    Table(
        "quoted: routed reviews",
        "no=row, review_id=id, service=bank|card, platform=ios|android, rating=5, <review_text=text, "
        ">assigned_dept=payments|login|design, stopped_at_parent=2, ambiguous=2, memo=empty",
        ".csv",
        stops=True,
    ),
    Table(
        "quoted: product reviews",
        "<review_title=title, <review_text=text, >rating=5, review_date=date, reviewer_id=id, product_id=id",
        ".csv",
    ),
    Table(
        "hub:bsd_ja_en",
        "id=id, tag=meeting|phone call, title=Sales plan|New hire, original_language=en|ja, no=9, "
        "en_speaker=Mr. Sato|Ms. Ito, ja_speaker=佐藤さん|伊藤さん, <en_sentence=text, >ja_sentence=text",
        is_japanese=True,
        stops=True,
    ),
    Table(
        "quoted: Rakuten reviews",
        "レビュータイプ=商品レビュー|ショップレビュー, 商品名=name, レビュー詳細URL=url, >評価=5, 投稿時間=date, "
        "<タイトル=name, <レビュー本文=text, フラグ=2, 注文番号=id, 未対応フラグ=empty",
        ".csv",
        is_japanese=True,
        stops=True,
    ),
    Table(
        "quoted: Google Maps reviews",
        "レビューID=id, 施設ID=9, 施設GID=id, レビュワー評価=5, レビュワー名=name, レビュー日時=date, "
        "<レビュー本文=text, >オーナー返信=text, レビュー表示順位=row, レビュー取得ソート=新着順|, "
        "関連度ランク=empty, 関連度取得ソート=empty, 関連度取得日時=empty, レビュー要約=empty, レビューGID=id",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a sheet of defects",
        "障害番号=id, 機能=受注|請求|在庫, <障害内容=text, 原因=text, >対策=text, 横展開=要|不要, 状態=完了|対応中",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a log of translations",
        "ID=row, 日時=date, エンジン=DeepL|Gemini, <原文=text, >訳文=text, タグ=仕事|ゲーム, 解説=text",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a quiz with kana choices",
        "<問題文=text, ID=id, テーマ=auth|net, <選択肢ア=name, <選択肢イ=name, <選択肢ウ=name, <選択肢エ=name, "
        ">正解=1|2|3|4, 解説=text, 非表示=empty",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a quiz with choices in one cell",
        "科目=生理学|解剖学, <問題文=text, <選択肢=title, >正解=1|2|3|4, 解説=text",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a cash book",
        "月=9, 日=28, <摘要=name, >勘定科目=旅費交通費|消耗品費|通信費|売上高, 入金=int, 出金=int, 残高=int",
        ".csv",
        is_japanese=True,
    ),
]
"""Collected without a look at the rules, and tried once before the rules were mended. docs/data.md has that result."""

THIRD_SAMPLE = [
    Table(
        "hub:quartz",
        "id=id, <question=text, <choices=lettered, >answerKey=A|B|C|D, <para=text, para_id=id, "
        "para_anno=object, question_anno=object",
        stops=True,
    ),
    Table(
        "hub:quail",
        "id=id, context_id=id, question_id=id, domain=fiction|news, metadata=object, <context=long, "
        "<question=text, question_type=Causality|Factual, <answers=list, >correct_answer_id=4",
    ),
    Table(
        "hub:duorc",
        "plot_id=id, <plot=long, title=name, question_id=id, <question=text, >answers=one, no_answer=bool",
        stops=True,
    ),
    Table("hub:scitldr", "<source=list, source_labels=ints, rouge_scores=ints, paper_id=id, >target=one", stops=True),
    Table("hub:poem_sentiment", "id=row, <verse_text=text, >label=3"),
    Table(
        "hub:liar",
        "id=id, >label=6, <statement=text, subject=taxes|energy|jobs, speaker=name, job_title=Senator|Governor, "
        "state_info=Texas|Ohio, party_affiliation=left|right, barely_true_counts=float, false_counts=float, "
        "half_true_counts=float, mostly_true_counts=float, pants_on_fire_counts=float, <context=title",
    ),
    Table(
        "hub:sick",
        "id=row, <sentence_A=text, <sentence_B=text, >label=3, relatedness_score=float, "
        "entailment_AB=A_neutral_B|A_entails_B, entailment_BA=B_neutral_A|B_entails_A, sentence_A_original=text, "
        "sentence_B_original=text, sentence_A_dataset=FLICKR|SEMEVAL, sentence_B_dataset=FLICKR|SEMEVAL",
    ),
    Table("hub:code_x_glue_cc_defect_detection", "id=row, <func=long, >target=bool, project=qemu|FFmpeg, commit_id=id"),
    Table("hub:mlsum", "<text=long, >summary=text, topic=politik|sport, url=url, title=title, date=date"),
    Table("hub:tweet_qa", "<Question=text, >Answer=one, <Tweet=text, qid=id", stops=True),
    Table(
        "hub:swag",
        "video-id=id, fold-ind=int, sent1=text, sent2=name, <startphrase=@sent1+sent2, gold-source=gold|gen, "
        "<ending0=title, <ending1=title, <ending2=title, <ending3=title, >label=4",
        stops=True,
    ),
    Table("hub:hate_speech18", "<text=text, user_id=int, subforum_id=5, num_contexts=3, >label=4"),
    Table(
        "hub:xcopa",
        "<premise=text, <choice1=title, <choice2=title, <question=cause|effect, >label=2, idx=row, changed=bool",
    ),
    Table(
        "hub:wiqa",
        "<question_stem=text, <question_para_step=list, >answer_label=more|less|no_effect, "
        "answer_label_as_choice=A|B|C, <choices=lettered, metadata_question_id=id, metadata_graph_id=int, "
        "metadata_para_id=int, metadata_question_type=INPARA|EXOGENOUS, metadata_path_len=4",
        stops=True,
    ),
    Table(
        "quoted: OpenOrca",
        "id=id, <system_prompt=You explain each step.|You are brief., <question=text, >response=long",
    ),
    Table("quoted: MetaMathQA", "type=GSM_Rephrased|MATH_AnsAug, <query=text, original_question=text, >response=long"),
    Table(
        "quoted: OpenMathInstruct-2",
        "<problem=text, >generated_solution=long, expected_answer=int, problem_source=math|gsm8k",
    ),
    Table(
        "quoted: drug reviews",
        "uniqueID=int, drugName=name, condition=Pain|Acne|Insomnia, <review=long, >rating=10, date=date, "
        "usefulCount=int",
        ".csv",
        stops=True,
    ),
    Table(
        "quoted: multilingual tickets",
        "<subject=title, <body=long, >answer=long, type=Incident|Request, queue=IT Support|Billing, "
        "priority=high|low, language=en|de, tag_1=Login|Outage, tag_2=Bug|Refund",
        ".csv",
    ),
    Table(
        "quoted: TruthfulQA",
        "Type=Adversarial|Non-Adversarial, Category=Law|Health, <Question=text, >Best Answer=text, "
        "Correct Answers=text, Incorrect Answers=text, Source=url",
        ".csv",
        stops=True,
    ),
    Table(
        "quoted: Tweet Sentiment Extraction",
        "textID=id, selected_text=title, <text=@selected_text+textID, >sentiment=positive|neutral|negative",
        ".csv",
    ),
    Table("quoted: resumes", "ID=int, <Resume_str=long, Resume_html=long, >Category=HR|SALES|CHEF", ".csv"),
    Table(
        "quoted: flash cards",
        "番号=row, <質問=text, >回答=name, 正解数=5, 総試行回数=9, 習熟度スコア=float",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a shop's FAQ", "カテゴリ=料金|予約, <質問=text, >回答=text, キーワード=name", ".csv", is_japanese=True
    ),
    Table(
        "quoted: a log of machine faults",
        "管理No=id, 発生日=date, 設備番号=EQ-01|EQ-02, 設備名=搬送機|溶接機, <現象=text, >対応内容=text, "
        "停止時間(分)=int, 担当者=佐藤|鈴木",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a log of customer contacts",
        "対応日=date, <問い合わせ内容=text, >対応内容=text, 次回確認内容=text",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a sheet of tasks",
        "No=row, <タイトル=name, 状況=完了|対応中, 登録者=佐藤|鈴木, <内容=text, 対応者=田中|伊藤, >対応内容=text, "
        "確認者=佐藤|伊藤, 作成日=date, 最終更新日=date",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: a call center's log",
        "ステータス=完了|対応中, 種別=注文|苦情, TEL=id, 拠点=東京|大阪, 得意先名(帳合先名)=name, <概要=text, "
        ">対応内容=text, メモ=text, 住所=title, 担当OP=佐藤|鈴木, 登録日=date",
        ".csv",
        is_japanese=True,
    ),
    Table(
        "quoted: articles by category", "ID=row, <タイトル=title, <本文=long, >カテゴリ=A|B|C", ".csv", is_japanese=True
    ),
    Table(
        "quoted: a word list",
        "<単語=name, >意味=title, 例文=text, 例文の訳=text, メモ=empty, 理解度=3, 確認回数=9",
        ".csv",
        is_japanese=True,
        stops=True,
    ),
]
"""Collected and tried in the same way, after the rules were mended for `SECOND_SAMPLE`."""
