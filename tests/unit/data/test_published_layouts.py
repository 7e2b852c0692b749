"""Layouts of published datasets, and size limits."""

from __future__ import annotations

import gzip
import json
from datetime import date

import datasets
import openpyxl
import pyarrow as pa
import pytest
from pyarrow import feather

from lmray.data.batching.preference_pairs import ChosenRejected, KtoPairs
from lmray.data.examples import read_examples
from lmray.data.limits import MAX_ROW_BYTES
from lmray.data.spec import DataSpec
from lmray.errors import DataError
from lmray.testing.jobs import write_jsonl

ROWS = [{"prompt": f"q{number}", "completion": f"a{number}"} for number in range(6)]


def user(text):
    return {"role": "user", "content": text}


def assistant(text, **more):
    return {"role": "assistant", "content": text, **more}


def read(path, *, source=(), preferences=False, **fields):
    spec = DataSpec.model_validate({"train": [{"source": str(path), **dict(source)}], **fields})
    return read_examples(spec, preferences=preferences)


@pytest.fixture
def example(tmp_path):
    return lambda row, **how: read(write_jsonl(tmp_path / "rows.jsonl", [row]), **how).train[0]


def answers(examples):
    return [one.completion for one in examples]


HISTORY = (user("Hello"), assistant("Morning."), user("Gate?"))
TALK = "\n\nHuman: Hello\n\nAssistant: Morning.\n\nHuman: Gate?\n\nAssistant:"
PAIR = {"chosen": "4.", "rejected": "No."}


@pytest.mark.parametrize(
    ("row", "prompt"),
    [
        ({"chosen": f"{TALK} 4.", "rejected": f"{TALK} No."}, HISTORY),
        ({"prompt": TALK, **PAIR}, HISTORY),
        ({"instruction": "Gate?", "history": [["Hello", "Morning."]], **PAIR}, HISTORY),
        (
            {"system": "Be brief.", "question": "Gate?", **PAIR},
            ({"role": "system", "content": "Be brief."}, HISTORY[2]),
        ),
        (
            {
                "input": {"messages": HISTORY},
                "preferred_output": [assistant("4.")],
                "non_preferred_output": [assistant("No.")],
            },
            HISTORY,
        ),
    ],
)
def test_published_preference_layouts_are_read(example, row, prompt):
    pair = example(row, preferences=True)
    assert pair.messages == (*prompt, assistant("4.")) and pair.rejected == (*prompt, assistant("No."))


def test_only_the_response_of_a_preference_is_supervised(example):
    pair = example({"prompt": HISTORY, **PAIR}, preferences=True)
    single = example({"prompt": HISTORY, "completion": "4.", "label": False}, preferences=True)
    for side in (*ChosenRejected([pair]), *KtoPairs([single])):
        assert [turn.get("weight") for turn in side.messages] == [None, 0, None, None]


def test_identical_pair_is_a_bad_row(tmp_path):
    path = write_jsonl(
        tmp_path / "rows.jsonl", [{"prompt": "q", **PAIR}, {"prompt": "q", "chosen": "a", "rejected": "a"}]
    )
    with pytest.raises(DataError, match=r"rows.jsonl:2: has identical"):
        read(path, preferences=True)
    assert read(path, preferences=True, bad_rows="skip").skipped_rows.count == 1


def call(id="a", **function):
    return {"id": id, "function": {"name": "gate", **function}}


@pytest.mark.parametrize("key", ["arguments", "parameters", "args", "input"])
def test_call_arguments_are_read_under_common_keys(example, key):
    found = example({"messages": [user("q"), assistant("", tool_calls=[call(**{key: {"flight": 7}})])]})
    assert json.loads(found.completion) == {"name": "gate", "arguments": {"flight": 7}}


def test_arguments_under_an_unknown_key_are_rejected(example):
    with pytest.raises(DataError, match="has `values`"):
        example({"messages": [user("q"), assistant("", tool_calls=[call(values={"flight": 7})])]})


def test_tool_results_are_sorted_into_call_order(example):
    results = [{"role": "tool", "tool_call_id": id, "content": id} for id in "ba"]
    found = example(
        {"messages": [user("q"), assistant("", tool_calls=[call("a"), call("b")]), *results, assistant("ok")]}
    )
    assert [one["content"] for one in found.messages[2:4]] == ["a", "b"]


def test_only_nulls_added_by_arrow_are_dropped(example):
    calling = assistant("", tool_calls=[call(arguments={"flight": 7, "city": None})])
    tools = [{"name": "gate", "parameters": {"properties": {"flight": {"type": "integer"}, "city": None}}}]
    filled = example({"messages": [user("q") | {"tool_calls": None}, calling], "tools": tools})
    assert "city" not in filled.completion and "city" not in str(filled.tools)
    assert '"city": null' in example({"messages": [user("q"), calling]}).completion


def test_roles_are_case_insensitive_and_images_are_rejected(example):
    turns = [{"from": "Human", "value": "q"}, {"from": "GPT", "value": "a"}]
    assert example({"conversations": turns}).messages == (user("q"), assistant("a"))
    with pytest.raises(DataError, match="has an image, but the model takes only text"):
        example({"messages": [user("q") | {"images": ["cat.png"]}, assistant("A cat.")]})


def test_conversational_prompt_accepts_a_text_completion(example):
    found = example({"prompt": [user("1 + 41?")], "answer": 42}, source={"mapping": {"completion": "answer"}})
    assert found.messages == (user("1 + 41?"), assistant("42"))


def test_skipped_workbook_is_noted(tmp_path):
    (folder := tmp_path / "rows").mkdir()
    write_jsonl(folder / "rows.jsonl", ROWS)
    openpyxl.Workbook().save(folder / "more.xlsx")
    assert read(folder).findings["notes"] == [f"{folder}: workbooks next to other tables are not read: more.xlsx"]


def test_a_workbook_is_read_by_sheet(tmp_path):
    book, path = openpyxl.Workbook(), tmp_path / "faq.xlsx"
    for row in (
        ["Our FAQ"],
        [],
        ["prompt", "completion"],
        ["When?", date(2026, 3, 1)],
        ["Sum?", 0.1 + 0.2],
        ["Gym?"],
    ):
        book.active.append(row)
    for row in (["prompt", "completion"], ["Gate?", 4]):
        (book["More"] if "More" in book else book.create_sheet("More")).append(row)
    book.save(path)
    first = read(path)
    assert answers(first.train) == ["2026-03-01", "0.3"] and first.findings["empty_rows"] == [f"{path}:6"]
    assert "not `More`" in first.findings["notes"][0]
    assert answers(read(path, source={"sheet": "More"}).train) == ["4"]
    with pytest.raises(DataError, match="did you mean `More`"):
        read(path, source={"sheet": "more"})
    path.write_bytes(b"PK no workbook")
    with pytest.raises(DataError, match=r"is not a readable \.xlsx file"):
        read(path)


def test_a_folder_is_read_by_split(tmp_path):
    for name, rows in (("train-0", ROWS[:3]), ("validation", ROWS[3:5]), ("test", ROWS[5:])):
        (tmp_path / "faq").mkdir(exist_ok=True)
        write_jsonl(tmp_path / "faq" / f"{name}.jsonl", rows)
    found = read(tmp_path / "faq", eval={"sources": [{"source": str(tmp_path / "faq")}]})
    assert (answers(found.train), answers(found.eval)) == (["a0", "a1", "a2"], ["a3", "a4"])
    assert "without test.jsonl, validation.jsonl" in found.findings["notes"][0]


def test_arrow_files_and_saved_datasets_are_read(tmp_path):
    splits = {"train": datasets.Dataset.from_list(ROWS[:4]), "test": datasets.Dataset.from_list(ROWS[4:])}
    datasets.DatasetDict(splits).save_to_disk(tmp_path / "saved")
    datasets.load_from_disk(tmp_path / "saved")["train"].map(lambda row: {"completion": "cached"})
    assert answers(read(tmp_path / "saved").train) == ["a0", "a1", "a2", "a3"]
    feather.write_feather(pa.Table.from_pylist(ROWS), tmp_path / "rows.arrow")
    assert len(read(tmp_path / "rows.arrow").train) == 6


def test_prompt_overlap_is_counted_and_by_prompt_removes_it(tmp_path):
    path = write_jsonl(
        tmp_path / "rows.jsonl", [{"prompt": f"q{at % 10}", "completion": f"a{at}"} for at in range(100)]
    )
    assert read(path, eval={"split": 0.1, "by_content": False}).findings["overlap"] == 10
    apart = read(path, eval={"split": 0.1, "by_prompt": True})
    assert apart.findings["overlap"] == 0 and len(apart.eval) == 10
    write_jsonl(path, ROWS)
    by_position = read(path, eval={"split": 0.3, "by_content": False})
    assert by_position.digest == read(path, eval={"split": 0.3, "by_prompt": True}).digest


def test_empty_completion_does_not_shift_the_split(tmp_path):
    before = read(write_jsonl(tmp_path / "a.jsonl", ROWS), eval={"split": 0.3})
    emptied = [row | {"completion": " "} if row["completion"] == before.train[0].completion else row for row in ROWS]
    after = read(write_jsonl(tmp_path / "b.jsonl", emptied), eval={"split": 0.3})
    assert (answers(after.train), answers(after.eval)) == (answers(before.train)[1:], answers(before.eval))


@pytest.mark.parametrize("name", ["rows.jsonl.gz", "rows.csv", "quoted.csv", "rows.json", "rows.arrow"])
def test_oversized_row_is_rejected_with_its_location(tmp_path, name):
    rows, path = [ROWS[0], {"prompt": "x" * MAX_ROW_BYTES + "x", "completion": "a"}], tmp_path / name
    if name == "rows.arrow":
        feather.write_feather(pa.Table.from_pylist(rows), path)
    elif name.endswith("csv"):
        cell = '"' + ("x" * 1023 + "\n") * (MAX_ROW_BYTES // 1000) + '"' if name == "quoted.csv" else rows[1]["prompt"]
        path.write_text(f"prompt,completion\n{cell},a\n")
    elif name == "rows.json":
        path.write_text(json.dumps(rows))
    else:
        path.write_bytes(gzip.compress("\n".join(map(json.dumps, rows)).encode(), 1))
    with pytest.raises(DataError, match=f"{name}:2: the row is too large"):
        read(path, bad_rows="skip")


@pytest.mark.parametrize("depth", [200, 100_000])
@pytest.mark.parametrize("name", ["rows.json", "rows.jsonl"])
def test_deep_nesting_is_rejected_with_its_location(tmp_path, name, depth):
    deep = '{"prompt": "q", "completion": "a", "x": ' + "[" * depth + "]" * depth + "}"
    (tmp_path / name).write_text(f"{deep}\n{json.dumps(ROWS[0])}\n")
    with pytest.raises(DataError, match=f"{name}:1: (is nested too deeply|malformed JSON)"):
        read(tmp_path / name)
