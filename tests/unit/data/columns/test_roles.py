"""The roles of columns: right, or a stop with a mapping that can be pasted."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from lmray.config import Document, decode
from lmray.config.reader import parse_value
from lmray.data.base import DataRow
from lmray.data.columns.kinds import GUESS_ROWS
from lmray.data.guessing.guess import find_roles, guess_table, inspect_source
from lmray.data.guessing.retrieval import guess_retrieval_mapping
from lmray.data.spec import DataSource
from lmray.errors import DataError
from lmray.evaluate.task_choice import choose_tasks
from tests.public_tables import EXPORTS, SECOND_SAMPLE, TABLES, THIRD_SAMPLE, Table

CERTAIN = [
    "Q&A ID=row, カテゴリ名=経理|総務, <質問内容=text, >回答=text, 公開状況=公開|",
    "No.=row, <質問=text, >回答=text, 画像URL=url, 機種=甲|乙, 機械番号=id, 作成日時=date",
    "受付日=date, 回答者=name, <お問い合わせ内容=text, >対応内容=text, 備考=text",
    ">ラベル=良い|悪い, <本文=text",
    "<件名=title, <本文=text, >担当部署=経理|総務, 担当者=佐藤|鈴木",
    "<Ｑ=text, >Ａ=text",
    "question_id=id, <question_text=text, answer_id=id, >answer_text=text",
    "<text=text, >team=network|billing",
    "<text=text, >spam=spam|ham",
    ">v1=ham|spam, <v2=text",
    "<question=text, >answer=row",
    "<question=text, >answer=date",
    "<input=text, >output=object",
    "<prompt=text, >response=text, feedback=good|bad",
    "id=id, level=DEFAULT|, <input=ask, >output=reply, input_tokens=int, output_tokens=int, metadata=object",
    "id=id, request_id=id, <messages=ask, >choices=completions",
    "<instruction=text, <context=text, >output=text",
    "<instruction=text, <context=text, >response=text, category=open|closed",
    "id=id, <system_prompt=text, <question=text, >response=text",
    "<question=text, >answer=text, text=@question+answer",
    "<question=text, >answer=text, source=title, agent=name, response_time=int",
    "<question=text, <A=name, <B=name, <C=name, >answer=A|B|C",
    "<question=text, <A=name, <B=name, >answer=@B",
    "Issue key=id, <Summary=title, <Description=text, >Priority=High|Low",
    "<Context=text, >Response=text",
    "<user=text, >assistant=text",
    "<source=text, >target=text",
    "<func=long, >target=2, project=a|b",
    "<title=title, <abstract=long, >category=math|physics",
    "<product_name=title, price=int, >category=toys|books",
    "<note=text, >label=a|b",
    "<sentence=text, <aspect=food|service, >polarity=good|bad",
    "<text=text, >label=a|b, annotator=x|y, comment=text",
    "<Question=text, Complex_CoT=long, >Response=text",
    "<質問=text, >回答=text, 類似質問=text",
    "<Frage=text, >Lösung=text, Kategorie=a|b",
    "<prompt=text, >story=long",
    "~text=long, source=web|books, meta=object",
    "<description=text, >team=a|b, first_response=date, time_to_resolution=int",
    "<text=text, >sentiment=a|b, replies=9",
    "<title=title, <body=text, answers=5, >tag=a|b",
    "<message=text, >category=a|b, user_agent=text",
    "<question=text, >model_response=int",
    "<question=text, >response=yes|no, category=a|b",
    "<question=text, >answer_html=text, category=a|b",
    "<question=text, >answer=text, answer_html=text, document=title, product=title",
    "<subject=title, <body_html=long, >team=a|b",
    "<text=text, >label=a|b, clean_text=text",
    "<症状=text, 区分=甲|乙, >処置内容=text",
    "<件名=title, <問い合わせ内容=text, >回答=text",
    "<text=text, <text_pair=text, >label=2",
    ">label=2, <sentence1=text, <sentence2=text",
    "<question=text, >answer=sql, <evidence=text",
    "<件名=title, <本文=text, >判定結果=可|不可",
    "<sentence=text, <aspect=food|service, >gold=pos|neg",
    "<instruction=text, text=@instruction+instruction, >output=text",
    "<prompt=text, >completion=text, <context=long, <input=text",
    "article=long, <prompt=@article, >completion=text",
    "<instruction=text, >output=long, final_answer=name",
    "<text=text, >label=a|b, true_label=@label",
    "<question=text, <answers=list, >label=4",
    "<question=text, <answers=list, >correct_answer=A|B|C|D",
    "<instruction=text, >output=correct|incorrect, verdict=@output",
]
ASSUMED = {
    "product=title, <review=text, >sentiment=a|b": "product",
    "<question=text, >answer=text, source_text=long": "source_text",
    "<text=text, target_language=fr|de, >translation=text": "target_language",
    "subject=title, <body=long, >summary=text": "subject",
    "<sentence=text, word=name, >translation=text": "word",
    "title=title, <question=text, >answer=text": "title",
    "<question=text, >answer=text, description=text": "description",
    "<question=text, >answer=text, evidence=text": "evidence",
    "<質問=text, >回答=text, 質問2=text": "質問2",
    "<prompt=text, >completion=text, context=text": "context",
    "<text=text, >label=a|b, translation=text": "translation",
    ">label=a|b, <text=text, summary=text": "summary",
    "<text=text, text_stemmed=text, >label=a|b": "text_stemmed",
    "<essay=long, >gender=f|m": "gender",
}
"""Tables that are read without a mapping, each with a column that its note must name."""
UNCERTAIN = [
    "Summary=title, Description=text, Issue Type=Bug|Task, Resolution=Fixed|Duplicate",
    "message=text, category=a|b, reply_to=name",
    "問い合わせ内容=text, 担当部署=甲|乙, 回答方法=電話|メール",
    "text=text, replies=int",
    "subject=title, notes=long, team=a|b",
    "it's: $HOME #1=text, yes=a|b, {x}.y=c|d",
    "text=text, team=a|b, priority=high|low",
    "text=text, toxic=2, insult=2",
    "text=text, toxicity=float",
    "text=text, language=en|de",
    "text=text, summary=text, category=a|b",
    "<text=text, <target=climate|taxes, >stance=for|against",
    "problem=text, solution=long, answer=int",
    "<input=text, output=text, >expected_output=text",
    "prompt=text, response_a=text, response_b=text, winner=a|b",
    "question=text, answer=empty, category=a|b",
    "text=empty, owner=name, label=a|b",
    "question=text, table=long, answer=name",
    "question=text, choices=list, answer=1|2|3",
    "question=text, context=long",
    "query=text, positive=text, negative=text",
    "question=text",
    "id=id, request_id=id, choices=completions",
    "history=chat, question=text, answer=text",
    "role=user|assistant, content=text, conversation_id=5",
    "tweet_id=row, author_id=id, inbound=bool, created_at=date, text=text",
    "age=int, sex=m|f, income=int, label=2",
    "question=text, topic=a|b, explanation=long",
    "<question=text, <answer=text, >is_correct=bool",
    "<prompt=text, <response=text, >label=safe|unsafe",
    "<question=text, <student_answer=text, >score=5",
    "<question=text, >answer=name, <story=long",
    "<issue=text, category=a|b, >fix=text",
    "<context=long, >question=text",
    "<en=text, <de=text, >quality=good|bad",
    "17=int, The parcel came late.=text, 1=2",
    "<text=text, label=a|b, >true_label=a|b",
    "<text=text, category=a|b, >expected=a|b",
    "<question=text, answer=text, >correction=text",
    "<質問=text, 回答=text, >模範回答=text",
    "<instruction=text, output=text, >corrected_output=text",
    "<prompt=text, <completion=text, >is_correct=bool",
    "<prompt=text, >completion=text, <context=long",
    "<instruction=text, <code=long, >output=text",
    "<instruction=text, >response=text, <code=text",
    "<question=text, >answer=text, <article=long",
    ">label=2, <query=text, <product=text",
    "topic=a|b, formal_sentence=text, casual_sentence=text",
    "<instruction=text, <text=long, >output=text",
    "<prompt=text, <article=long, >completion=text",
    "<patient_note=long, <question=text, >answer=text",
    "<html=long, <instruction=text, >output=text",
    "<質問=text, <回答=text, >正誤=○|×",
    "<prompt=text, <completion=text, >outcome=correct|incorrect",
    "<質問=text, AI回答=text, >正しい回答=text",
    "<question=text, >answers=list, difficulty=3",
    "func_name=name, <code=long, >docstring=text",
    "<description=text, category=a|b, >resolution_notes=text",
    "<customer_message=text, >support_message=text, category=a|b",
    "<product=name, >description=text",
    "<article=long, >headline=title",
    "<text=text, >label=a|b, human_label=a|b",
    "<question=text, >answer=text, label=billing|login|other",
    "<question=text, >answer=text, category=4",
    "<question=text, >answer=text, question_en=text, answer_en=text",
    "<text=text, >category=a|b, team=c|d",
    "<text=text, >category=a|b, sarcastic=2",
    "<description=text, >category=a|b, resolution=Fixed|Duplicate",
    "<review=text, >summary=title, rating=5",
    "<source=text, >translation=text, score=float",
    "<title=title, >body=long",
    "<topic=name, >essay=long",
    "<code=long, >explanation=text",
    "<en=text, >ja=text, corpus=a|b",
    "~text=text, id=id, lang=en|de",
    "~text=text, author=name",
    "~text=text, chapter=5, page=int",
]
OWN_TABLES = [
    Table(header, header, is_japanese=not header.isascii(), stops=header in UNCERTAIN)
    for header in (*CERTAIN, *ASSUMED, *UNCERTAIN)
]
OTHER_HINTS = ("hub:wiki_qa", "hub:qasc", "quoted: Rakuten", "quoted: CFPB", "quoted: routed", "Aditya10507/")
"""The hints for these tables need editing: the first three add an input, and the others choose another label."""
MISSED_HINTS = ("hub:swag", "hub:wiqa", "quoted: a word list")
"""These hints can be pasted, but the first repeats an input, and the others name another column as the answer."""


def paste_mappings(message, path):
    options = re.findall(r"`(--mapping .*?)`", message)
    assert options
    sources = []
    for option in options:
        _, text = shlex.split(option)
        mapping = decode(DataSource, Document("hint", {"source": path, "mapping": parse_value(text, "hint")})).mapping
        pasted = inspect_source(path, mapping=mapping)
        assert "COLUMN" in text or all(map(pasted.mapping.to_example, pasted.rows))
        sources.append(pasted)
    return sources


def check_roles(table, mapping, rows):
    roles = {name.partition(".")[0]: role for name, role in find_roles(mapping, rows).items()}
    learned = [name for name, role in roles.items() if role in ("completion", "output", "chosen", "column")]
    assert learned == table.list_marked(">") + table.list_marked("~")
    assert roles.keys() - {*learned, "rejected"} == set(table.list_marked("<"))


def guess_rows(rows):
    return guess_table([DataRow(f"a:{number}", row) for number, row in enumerate(rows)])


@pytest.mark.parametrize(
    "table", [*TABLES, *EXPORTS, *SECOND_SAMPLE, *THIRD_SAMPLE, *OWN_TABLES], ids=lambda table: table.source
)
def test_a_table_is_read_rightly_or_stops_with_a_mapping_that_works(tmp_path, table):
    path = str(table.write(tmp_path))
    if table.stops:
        with pytest.raises(DataError) as stop:
            inspect_source(path)
        pasted = paste_mappings(stop.value.hint, path)[0]
        if table.source.startswith(OTHER_HINTS):
            answer = table.list_marked(">")[0]
            assert f"`{answer}`" in str(stop.value) or pasted.mapping.completion == answer
        elif table.list_marked(">") and table.source not in MISSED_HINTS:
            check_roles(table, pasted.mapping, pasted.rows)
        return

    guessed = inspect_source(path)
    examples = [guessed.mapping.to_example(row) for row in guessed.rows]
    check_roles(table, guessed.mapping, guessed.rows)
    if table.header in ASSUMED:
        assert f"`{ASSUMED[table.header]}`" in guessed.assumption
    assert (examples[0].text is not None) == bool(table.list_marked("~"))
    if examples[0].text is None:
        is_json = table.header.endswith((">output=object", ">entities=entities"))
        assert (choose_tasks(examples) == ["json_match"]) == is_json


@pytest.mark.parametrize("keys", [(0, 1, 2), (1, 2, 3), ("1.0", "2.0", "3.0"), "ABC", ("7", "1", "2")])
def test_the_right_choice_is_trained_however_it_is_named(keys):
    rows = [{"question": f"Which is {key}?", "options": ["7", "1", "2"], "answer": key} for key in keys]
    guess = guess_rows(rows)
    assert guess.doubt is None
    assert [guess.mapping.to_example(DataRow("", row)).completion for row in rows] == ["7", "1", "2"]


@pytest.mark.parametrize("label", ["team", "outcome"])
def test_a_table_that_is_sorted_by_its_label_is_no_plain_text(label):
    guess = guess_rows([{"text": f"Parcel {number} is late.", label: "a"} for number in range(GUESS_ROWS)])
    assert guess.mapping.completion == label


def test_the_name_of_a_label_is_trained_rather_than_its_number():
    guess = guess_rows([{"text": f"Mail {n}.", "label": n % 2, "label_text": ("ham", "spam")[n % 2]} for n in range(8)])
    assert (guess.mapping.completion, guess.doubt) == ("label_text", None)


def test_a_logged_call_of_an_unknown_shape_is_not_trained_as_json():
    output = json.dumps({"generations": [[{"text": "Hello."}]]})
    assert "`output`" in guess_rows([{"input": "Say hello.", "output": output}]).doubt


@pytest.mark.parametrize(
    "header",
    [
        "<ユーザーからの質問内容=text, >回答=text",
        "<件名=title, >問い合わせ内容=text",
        "<質問=text, >分類の説明=text",
        "<質問=text, >回答=text, 評価数=int",
        "No.=id, <質問=text, >回答=text",
        ">回答文=text, <質問文=text",
    ],
)
def test_japanese_pairs_for_an_embedder_need_no_mapping(header):
    table = Table(header, header, is_japanese=True)
    mapping = guess_retrieval_mapping([DataRow("", row) for row in table.make_rows()])
    assert [mapping.query, mapping.document] == table.list_marked("<") + table.list_marked(">")
