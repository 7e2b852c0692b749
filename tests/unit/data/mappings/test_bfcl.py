import json

import pytest

from lmray.components.tasks.json_match import JsonMatch
from lmray.data.base import DataRow
from lmray.data.mappings.bfcl import Bfcl
from lmray.data.readers.files import read_rows
from lmray.errors import DataError

QUESTION = {
    "id": "q1",
    "question": [[{"role": "user", "content": "Ride from 東京 駅"}]],
    "function": [
        {
            "name": "ride",
            "description": "Finds a ride.",
            "parameters": {
                "type": "dict",
                "required": ["loc"],
                "properties": {
                    "loc": {"type": "string", "description": "Where."},
                    "kind": {"type": "string", "enum": ["plus", "black"], "description": "Which."},
                    "stops": {"type": "array", "items": {"type": "string"}, "description": "Between."},
                },
            },
        }
    ],
}
ANSWER = {"id": "q1", "ground_truth": [{"ride": {"loc": ["東京駅", "Tokyo"], "kind": ["", "plus"], "stops": [["a"]]}}]}


@pytest.fixture
def files(tmp_path):
    folder = tmp_path / "data"
    (folder / "possible_answer").mkdir(parents=True)
    (folder / "x.json").write_text(json.dumps(QUESTION), encoding="utf-8")
    (folder / "possible_answer" / "x.json").write_text(json.dumps(ANSWER), encoding="utf-8")
    return (folder / "x.json",)


def test_row_becomes_functions_request_and_call(files):
    (row,) = Bfcl().read_rows(files, read_rows)
    example = Bfcl().to_example(row)
    system, user, assistant = example.messages
    assert '"kind?": "one of [\\"plus\\", \\"black\\"]: Which."' in system["content"]
    assert user["content"] == "Ride from 東京 駅"
    assert json.loads(assistant["content"]) == {"name": "ride", "arguments": {"loc": "東京駅", "stops": ["a"]}}
    assert example.columns["function"] == "ride"
    assert JsonMatch().score(example, example.completion) == {"json_match": 1.0, "json_name_match": 1.0}


def test_other_rows_are_rejected():
    with pytest.raises(DataError, match="not a single-call question"):
        Bfcl().to_example(DataRow("f:1", {"question": "x"}))
    with pytest.raises(DataError, match="not a single-call question"):
        Bfcl().to_example(DataRow("f:1", {**QUESTION, "ground_truth": None}))
