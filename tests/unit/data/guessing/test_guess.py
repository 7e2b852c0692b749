"""Guessing a mapping from arbitrary column names."""

from __future__ import annotations

import pytest

from lmray.data.base import DataRow
from lmray.data.guessing.guess import guess_mapping
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.text import Text

ASK, ANSWER = "Where is my order?", "It left our store yesterday and arrives tomorrow."


def guess_rows(*rows: dict):
    return guess_mapping([DataRow(f"a.csv:{number}", row) for number, row in enumerate(rows, start=2)])


@pytest.mark.parametrize(
    ("columns", "prompt", "completion"),
    [
        (("Question", "Answer"), "Question", "Answer"),
        (("A", "Q"), "Q", "A"),
        (("Frage ", "Antwort (kurz)"), "Frage ", "Antwort (kurz)"),
        (("回答", "質問"), "質問", "回答"),
        (("customerMessage", "agent_reply"), "customerMessage", "agent_reply"),
        (("text", "label"), "text", "label"),
        (("answer_id", "answer", "question_id", "question"), "question", "answer"),
        (("x", "y"), "x", "y"),
        (("", "reply"), "", "reply"),
    ],
)
def test_two_columns_are_assigned_by_name_then_by_order(columns, prompt, completion):
    row = dict.fromkeys(columns, ASK)
    assert guess_rows(row, row) == Columns(prompt=prompt, completion=completion)


def test_longest_texts_decide_when_names_do_not():
    row = {"id": "17", "day": "Monday", "said": ASK, "then": ANSWER, "count": 3}
    assert guess_rows(row, row) == Columns(prompt="said", completion="then")


def test_context_column_is_added_to_the_prompt():
    row = {"context": ANSWER, "question": ASK, "answer": "tomorrow"}
    assert guess_rows(row) == Alpaca(instruction="question", input="context", output="answer")
    rows = [
        {"instruction": ASK, "input": "", "response": ANSWER},
        {"instruction": ASK, "input": "x", "response": ANSWER},
    ]
    assert guess_rows(*rows) == Alpaca(input="input", output="response")


def test_single_text_column_is_plain_text():
    assert guess_rows({"n": 1, "chapter": ANSWER}) == Text(column="chapter")


def test_numeric_columns_are_not_text():
    assert guess_rows({"n": 1, "m": 2.5, "none": None}) is None
