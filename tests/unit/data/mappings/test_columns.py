"""Cells that are more than one text: objects, numbers, messages, choices, nested fields and several inputs."""

import json
from datetime import date
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.components.tasks.json_match import JsonMatch
from lmray.config import dump
from lmray.data.base import DataRow
from lmray.data.examples import read_examples
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.messages import Messages
from lmray.data.spec import DataSource, DataSpec
from lmray.errors import DataError
from lmray.evaluate.task_choice import choose_tasks

ASK = {"role": "user", "content": "Hello?"}
REPLY = {"role": "assistant", "content": "Hi."}


def read(mapping, **cells):
    return mapping.to_example(DataRow("rows:1", cells))


@pytest.mark.parametrize(
    ("cell", "text"),
    [
        ({"city": "京都"}, '{"city": "京都"}'),
        ([{"role": "user", "name": "Ann"}], '[{"role": "user", "name": "Ann"}]'),
        ([], "[]"),
        (0, "0"),
        (False, "false"),
        ('{"a":1}', '{"a":1}'),
        ([{"type": "text", "text": "Hi."}], "Hi."),
        (json.dumps([ASK, REPLY]), json.dumps([ASK, REPLY])),
    ],
)
def test_an_answer_is_trained_as_its_text_or_json(cell, text):
    assert read(Columns(), prompt="?", completion=cell).completion == text
    assert read(Alpaca(), instruction="?", output=cell).completion == text


@pytest.mark.parametrize("cell", [b"png", {"bytes": b"png"}, [ASK, REPLY]])
def test_an_answer_without_a_text_is_refused(cell):
    with pytest.raises(DataError, match="column `completion`"):
        read(Columns(), prompt="?", completion=cell)


def test_an_object_survives_the_cache_and_is_scored_as_json(tmp_path):
    row = {"in": {"text": "?"}, "out": {"due": date(2024, 1, 2), "sum": Decimal("1.50")}, "id": 1}
    pq.write_table(pa.Table.from_pylist([row]), tmp_path / "rows.parquet")
    mapping = Columns(prompt="in.text", completion="out")
    examples = read_examples(DataSpec(train=(DataSource(source=str(tmp_path), mapping=mapping),)))

    assert examples.train[0].messages == read(mapping, **row).messages
    assert list(examples.findings["unused_columns"].values()) == [["id"]]
    assert choose_tasks(examples.train) == ["json_match"]
    assert JsonMatch().score(examples.train[0], '{"sum":"1.50","due":"2024-01-02"}') == {"json_match": 1.0}


@pytest.mark.parametrize("save", [lambda cell: cell, json.dumps, repr])
def test_messages_in_cells_are_turns(save):
    replies = [REPLY | {"tool_calls": None}, [REPLY], {"choices": [{"message": REPLY}]}]
    for prompt in ("Hello?", save(ASK), save([ASK]), save({"messages": [ASK]})):
        assert Columns().to_prompt(DataRow("rows:1", {"prompt": prompt})).messages == (ASK,)
        for completion in ("Hi.", *map(save, replies)):
            assert read(Columns(), prompt=prompt, completion=completion).messages == (ASK, REPLY)
    assert read(Columns(), prompt=save([ASK]), completion=save({"messages": [ASK, REPLY]})).messages == (ASK, REPLY)


def test_a_request_brings_its_system_message_and_tools():
    tool = {"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}
    example = read(
        Columns(), prompt=json.dumps({"system": "Be brief.", "messages": [ASK], "tools": [tool]}), completion=REPLY
    )
    assert example.messages[0] == {"role": "system", "content": "Be brief."}
    assert example.tools == (tool,)


def test_a_finished_dialogue_in_a_text_stays_the_input():
    transcript = json.dumps([ASK, REPLY])
    assert read(Columns(), prompt=transcript, completion="polite").prompt == ({"role": "user", "content": transcript},)


def test_nested_fields():
    mapping = Columns(prompt="q.text", completion="a.texts.-1")
    example = read(mapping, **{"q.text": "flat", "q": {"text": "nested"}, "a": '{"texts": ["x", "y"]}'})
    assert [turn["content"] for turn in example.messages] == ["flat", "y"]
    assert read(Messages(column="body.messages"), body={"messages": [ASK, REPLY]}).messages == (ASK, REPLY)
    with pytest.raises(DataError, match=r"q\.txt"):
        read(mapping, q={"txt": "?"}, a={"texts": ["x"]})


@pytest.mark.parametrize(
    "mapping", [Columns(prompt=("a", "b", "c"), completion="label"), Decision(input=("a", "b", "c"))]
)
def test_several_input_columns_are_named_lines(mapping):
    assert read(mapping, c=0, b=None, a="x", label=True).prompt[0]["content"] == "a: x\nc: 0"
    with pytest.raises(DataError, match="column `b`"):
        read(mapping, a="x", c="y", label=True)


@pytest.mark.parametrize(
    ("options", "answer", "first_index", "text"),
    [
        (["2", "1", "0"], 2, 0, "0"),
        (["2", "1", "0"], "2.0", 1, "1"),
        (["x", "y", "z"], "2.00E+00", 0, "z"),
        (["x", "y", "z"], "0.000000000000000000e+00", 0, "x"),
        (["2", "1", "0"], 2, None, "2"),
        ("['x', 'y']", "(b)", 0, "y"),
        ({"text": ["x", "y"], "label": ["1", "2"]}, "1", 0, "x"),
        ([{"text": "x", "label": "B"}, {"text": "y", "label": "A"}], "A", 0, "y"),
        (["x", "y"], -1, 0, ""),
    ],
)
def test_an_index_is_trained_as_its_choice(options, answer, first_index, text):
    mapping = Columns(choices="options", first_index=first_index)
    assert read(mapping, prompt="?", options=options, completion=answer).completion == text


def test_an_empty_choice_shifts_no_index():
    mapping = Columns(choices=("c0", "c1", "c2"))
    cells = {"prompt": "?", "c0": "x", "c1": "", "c2": "z"}
    assert [turn["content"] for turn in read(mapping, **cells, completion=2).messages] == ["?\nA. x\nC. z", "z"]
    for answer in (1, 3, -2, "z", "2E-01"):
        with pytest.raises(DataError, match="first_index"):
            read(mapping, **cells, completion=answer)


def test_a_dump_keeps_choices_and_renamed_values():
    source = DataSource(source="rows", mapping={"choices": "c", "first_index": None, "rename": {0: True, -1: None}})
    assert source.mapping.rename == {"0": "true", "-1": None}
    assert DataSource(**dump(source)) == source


def test_a_record_with_messages_keeps_its_other_texts():
    ticket = json.dumps({"subject": "Charged twice", "messages": [ASK]})
    assert read(Columns(), prompt=ticket, completion="billing").prompt[0]["content"] == ticket
    request = json.dumps({"thread_id": "t1", "temperature": 0, "messages": [ASK]})
    assert read(Columns(), prompt=request, completion="Hi.").messages == (ASK, REPLY)


@pytest.mark.parametrize("text", ['{"role": "assistant", "value": "Ann"}', '{"from": "system", "value": 5}'])
def test_json_that_only_resembles_a_message_stays_a_text(text):
    assert [turn["content"] for turn in read(Columns(), prompt=text, completion=text).messages] == [text, text]


def test_a_reply_without_content_is_not_trained_as_json():
    with pytest.raises(DataError, match="column `completion`"):
        read(Columns(), prompt=[ASK], completion=[{"role": "assistant"}])
