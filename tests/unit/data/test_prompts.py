"""Prompts for batch inference: with or without completions, in file order."""

from __future__ import annotations

import pytest

from lmray.config import Document, decode
from lmray.data.prompts import read_prompts
from lmray.data.spec import PromptSpec
from lmray.errors import DataError
from lmray.testing.jobs import write_jsonl

ASKED, ANSWERED = {"role": "user", "content": "2+2は?"}, {"role": "assistant", "content": "4"}
TOOL = {"type": "function", "function": {"name": "add", "parameters": {}}}
TURN = {"from": "human", "value": "2+2は?"}


def spec(*sources: object, **fields) -> PromptSpec:
    return decode(PromptSpec, Document("test", {"sources": [{"source": str(one)} for one in sources], **fields}))


@pytest.fixture
def rows(tmp_path):
    """Writes rows to a new file."""

    def write(*values: dict, name: str = "問い.jsonl"):
        return write_jsonl(tmp_path / name, list(values))

    return write


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [ASKED]},
        {"messages": [ASKED, ANSWERED]},
        {"prompt": "2+2は?"},
        {"prompt": [ASKED]},
        {"prompt": "2+2は?", "completion": "4"},
        {"instruction": "2+2は?"},
        {"instruction": "2+2は?", "input": "", "output": "4"},
        {"conversations": [TURN]},
        {"conversations": [TURN, {"from": "gpt", "value": "4"}]},
        {"prompt": "2+2は?", "chosen": "4", "rejected": "5"},
        {"type": "text2text", "input": "2+2は?", "output": "4"},
    ],
    ids=lambda row: "+".join(row),
)
def test_completion_is_stripped_from_the_prompt(rows, row):
    (question,) = read_prompts(spec(rows(row)))
    assert question.prompt.messages == (ASKED,) and question.prompt.text is None


def test_prompt_includes_tools_and_system_message(rows):
    tools = rows({"messages": [ASKED], "tools": [TOOL]}, name="a.jsonl")
    system = rows({"q": "2+2は?", "s": "短く"}, name="b.jsonl")
    tree = {"sources": [{"source": str(tools)}, {"source": str(system), "mapping": {"prompt": "q", "system": "s"}}]}
    first, second = read_prompts(decode(PromptSpec, Document("test", tree)))
    assert first.prompt.tools == (TOOL,)
    assert second.prompt.messages == ({"role": "system", "content": "短く"}, ASKED)


def test_plain_text_is_a_raw_prompt(rows):
    questions = read_prompts(spec(rows({"text": "昔々"}, {"text": " "}, {"text": "Once"})))
    assert [one.prompt.text for one in questions] == ["昔々", "Once"] and not questions.has_chats


def test_order_ids_adapters_and_locations_are_preserved(rows):
    path = rows(
        *({"prompt": f"q{index}", "key": index, "who": "ab"[index % 2] if index else None} for index in range(5))
    )
    questions = read_prompts(spec(path, id="key", adapter="who"))
    assert [one.prompt.messages[0]["content"] for one in questions] == ["q0", "q1", "q2", "q3", "q4"]
    assert [one.id for one in questions] == ["0", "1", "2", "3", "4"]
    assert [one.adapter for one in questions] == [None, "b", "a", "b", "a"]
    assert questions.adapters == {"b": f"{path}:2", "a": f"{path}:3"}
    assert questions[3].prompt.where == f"{path}:4" and questions.formats == (f"{path}: columns; 5 rows",)


def test_max_rows_applies_across_sources(rows):
    first = rows({"prompt": "a"}, {"prompt": "b"}, name="1.jsonl")
    second = rows({"prompt": "c"}, {"prompt": "d"}, name="2.jsonl")
    asked = [one.prompt.messages[0]["content"] for one in read_prompts(spec(first, second, max_rows=3))]
    assert asked == ["a", "b", "c"]
    assert len(read_prompts(spec(first, second, max_rows=2))) == 2


def test_digest_ignores_location(rows):
    digest = read_prompts(spec(rows({"prompt": "a"}, name="1.jsonl"))).digest
    assert read_prompts(spec(rows({"prompt": "a", "more": 1}, name="2.jsonl"))).digest == digest
    assert read_prompts(spec(rows({"prompt": "b"}, name="3.jsonl"))).digest != digest
    changed = rows({"prompt": "c"}, name="1.jsonl")
    assert read_prompts(spec(changed)).digest != digest, "a file that changed is read again"


@pytest.mark.parametrize(
    ("row", "fields", "message"),
    [
        ({"promt": "a"}, {}, "did you mean `prompt`"),
        ({"column": "a"}, {}, r"allowed: `messages`, `conversations`, `instruction`, `prompt`, or `text`"),
        ({"prompt": True}, {}, "column `prompt`: holds a bool"),
        ({"messages": [ANSWERED]}, {}, "no prompt"),
        ({"prompt": "a", "key": 1}, {"id": "kye"}, "column `kye`: is missing"),
        ({"prompt": "a", "who": ["x"]}, {"adapter": "who"}, "column `who`: holds a list"),
    ],
    ids=["near", "unknown", "bool", "answer", "no-id", "adapters"],
)
def test_invalid_row_is_reported_with_its_location(rows, row, fields, message):
    with pytest.raises(DataError, match=message) as raised:
        read_prompts(spec(rows(row), **fields))
    assert "問い.jsonl:1" in str(raised.value)


def test_row_in_another_format_is_reported(rows):
    path = rows(*[{"prompt": "a"}] * 25, {"messages": [ASKED]})
    with pytest.raises(DataError, match="the rows before it in `columns`"):
        read_prompts(spec(path))


def test_empty_source_is_reported(rows, tmp_path):
    with pytest.raises(DataError, match="is empty"):
        read_prompts(spec(rows()))
    with pytest.raises(DataError, match="has no row that the mapping `text` accepts"):
        read_prompts(spec(rows({"text": " "}, name="blank.jsonl")))
    with pytest.raises(DataError, match="no such file"):
        read_prompts(spec(tmp_path / "nowhere.jsonl"))
