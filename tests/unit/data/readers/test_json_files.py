"""JSON tables as pandas, LMFlow and others write them."""

import json

import pytest

from lmray.data.readers.files import read_rows
from lmray.errors import DataError

ROWS = [{"prompt": "a", "completion": "ä"}, {"prompt": "c", "completion": "d"}]
SPLIT = {"columns": ["prompt", "completion"], "index": [0, 1], "data": [["a", "ä"], ["c", "d"]]}


@pytest.mark.parametrize(
    "value",
    [
        ROWS,
        {"prompt": {"0": "a", "1": "c"}, "completion": {"0": "ä", "1": "d"}},
        {"prompt": {"q7": "a", "q9": "c"}, "completion": {"q7": "ä", "q9": "d"}},
        {"0": ROWS[0], "1": ROWS[1]},
        {"q7": ROWS[0], "q9": ROWS[1]},
        SPLIT,
        {"schema": {"fields": [], "pandas_version": "1.4.0"}, "data": ROWS},
        {"prompt": ["a", "c"], "completion": ["ä", "d"]},
    ],
)
@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("suffix", [".json", ".jsonl"])
def test_all_layouts_give_the_same_rows(tmp_path, value, indent, suffix):
    path = tmp_path / f"x{suffix}"
    path.write_text(json.dumps(value, indent=indent, ensure_ascii=False), encoding="utf-8")
    rows = list(read_rows(path))
    assert [row.value for row in rows] == ROWS
    assert [row.where for row in rows] == [f"{path}:1", f"{path}:2"]


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]},
        {"prompt": {"role": "user", "content": "a"}, "completion": {"role": "assistant", "content": "b"}},
        {"messages": [{"role": "user", "content": "a"}], "tools": [{"name": "f"}]},
        {"messages": []},
        {"prompt": "a", "completion": "b"},
    ],
)
@pytest.mark.parametrize("indent", [None, 2])
def test_single_row_is_not_mistaken_for_a_table(tmp_path, row, indent):
    (tmp_path / "x.json").write_text(json.dumps(row, indent=indent), encoding="utf-8")
    assert [one.value for one in read_rows(tmp_path / "x.json")] == [row]


def test_multiline_objects(tmp_path):
    (tmp_path / "x.jsonl").write_text("\n".join(json.dumps(row, indent=2) for row in ROWS), encoding="utf-8")
    assert [row.value for row in read_rows(tmp_path / "x.jsonl")] == ROWS


def test_lmflow_lines_keep_their_locations(tmp_path):
    lines = [{"type": "text_only", "instances": [{"text": "a"}, {"text": "b"}]}, {"type": "x", "instances": []}]
    lines += [{"type": "text_only", "instances": [{"text": "c"}]}, {"type": "t", "instances": 3, "text": "d"}]
    (tmp_path / "x.jsonl").write_text("\n".join(map(json.dumps, lines)), encoding="utf-8")
    rows = list(read_rows(tmp_path / "x.jsonl"))
    assert [row.value["text"] for row in rows] == ["a", "b", "c", "d"]
    assert [row.where.rpartition(":")[2] for row in rows] == ["1", "1", "3", "4"]


def test_lines_copied_from_an_array(tmp_path):
    (tmp_path / "x.jsonl").write_text('{"a": 1},\n{"a": 2}, \n{"a": 3}\n', encoding="utf-8")
    assert [row.value["a"] for row in read_rows(tmp_path / "x.jsonl")] == [1, 2, 3]


def test_nan_becomes_none(tmp_path):
    (tmp_path / "x.jsonl").write_text('{"a": NaN, "b": -Infinity}\n{"a": 1.5}', encoding="utf-8")
    assert [row.value for row in read_rows(tmp_path / "x.jsonl")] == [{"a": None, "b": float("-inf")}, {"a": 1.5}]


def test_bad_line_is_reported_and_reading_continues(tmp_path):
    errors = []
    (tmp_path / "x.jsonl").write_bytes(b'{"a": 1}\n{"a"\n[1]\n\n{"a": "\xff"}\n{"a": 2}\n')
    assert [row.value["a"] for row in read_rows(tmp_path / "x.jsonl", bad_row=errors.append)] == [1, 2]
    assert [error.where.rpartition(":")[2] for error in errors] == ["2", "3", "5"]


def test_rows_without_keys_get_a_pandas_hint(tmp_path):
    (tmp_path / "x.json").write_text('[["a", "b"]]', encoding="utf-8")
    with pytest.raises(DataError, match='orient="records"'):
        list(read_rows(tmp_path / "x.json"))
