"""The contract of every mapping."""

from __future__ import annotations

from copy import deepcopy

import pytest

from lmray.components import MAPPINGS
from lmray.config import Document, decode, dump
from lmray.data.base import DataRow
from lmray.data.chat.turns import ROLES
from lmray.data.spec import DataSource
from lmray.errors import DataError

ASKED, ANSWERED = {"role": "user", "content": "2+2?"}, {"role": "assistant", "content": "4"}
ROWS = {
    "alpaca": {"instruction": "2+2?", "input": "", "output": "4"},
    "bfcl": {
        "id": "simple_0",
        "question": [[{"role": "user", "content": "2+2?"}]],
        "function": [{"name": "add", "parameters": {"properties": {"a": {"type": "integer"}}}}],
        "ground_truth": [{"add": {"a": [2]}}],
    },
    "columns": {"prompt": "2+2?", "completion": "4"},
    "gemini": {
        "contents": [{"role": "user", "parts": [{"text": "2+2?"}]}, {"role": "model", "parts": [{"text": "4"}]}],
        "systemInstruction": {"role": "system", "parts": [{"text": "Sums."}]},
        "tools": [{"functionDeclarations": [{"name": "add"}]}],
    },
    "lmflow": {"type": "text2text", "input": "2+2?", "output": "4"},
    "messages": {"messages": [ASKED, ANSWERED]},
    "preference": {"prompt": "2+2?", "chosen": "4", "rejected": "5"},
    "sharegpt": {"conversations": [{"from": "human", "value": "2+2?"}, {"from": "gpt", "value": "4"}]},
    "text": {"text": "2+2 is 4"},
}
"""A valid row per mapping; a new mapping adds one."""


@pytest.fixture(params=MAPPINGS.names())
def mapping(request):
    return MAPPINGS.load(request.param)()


def test_valid_row_becomes_conversation_or_text(mapping):
    row = DataRow("file.jsonl:7", ROWS[mapping.name] | {"topic": "sums"})
    assert mapping.accepts(row)
    example = mapping.to_example(row)
    assert example.where == "file.jsonl:7"
    assert (example.text is None) == bool(example.messages)
    if example.messages:
        assert {message["role"] for message in example.messages} <= set(ROLES)
        assert all(isinstance(message["content"], str) for message in example.messages)
        assert example.messages[-1]["role"] == "assistant" and example.completion


def test_row_is_not_mutated(mapping):
    row = DataRow("file.jsonl:7", deepcopy(ROWS[mapping.name]))
    assert mapping.to_example(row) == mapping.to_example(row)
    assert row.value == ROWS[mapping.name]


def test_unread_columns_are_available_for_splitting(mapping):
    example = mapping.to_example(DataRow("file.jsonl:7", ROWS[mapping.name] | {"topic": "sums"}))
    assert example.columns["topic"] == "sums"


@pytest.mark.parametrize("value", [{}, {"messages": 3, "prompt": 3, "question": 3}])
def test_wrong_shape_reports_the_row(mapping, value):
    with pytest.raises(DataError) as caught:
        mapping.to_example(DataRow("file.jsonl:7", value))
    assert caught.value.where.startswith("file.jsonl:7") and caught.value.exit_code == 2


@pytest.mark.parametrize("cell", [3, None, [], {}, [3], [[]], [{}], "", "[", True])
def test_odd_cells_never_crash_the_mapping(mapping, cell):
    """Any value in one column gives either an example or a DataError with the row."""
    for column in ROWS[mapping.name]:
        row = DataRow("file.jsonl:7", ROWS[mapping.name] | {column: cell})
        try:
            if mapping.accepts(row):
                mapping.to_example(row)
        except DataError as error:
            assert error.where.startswith("file.jsonl:7")


def test_name_in_a_job_is_the_file_name(mapping):
    source = decode(DataSource, Document("test", {"source": "x.jsonl", "mapping": mapping.name}))
    assert source.mapping == mapping
    assert decode(DataSource, Document("test", dump(source))) == source
