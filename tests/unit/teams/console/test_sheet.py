"""A table of new rows: its prompts, and the table again with answers."""

import csv

import openpyxl

from lmray.teams.console import sheet

ROWS = "Answer,text,zip\nold,=HYPERLINK(1),00123\nold,,7\n"
ANSWERS = {"Answer": ["=1+1", "bell\x07"]}


def process(tmp_path, content=ROWS, name="new.csv", **task):
    (tmp_path / name).write_text(content)
    return sheet.process_file(tmp_path / name, name, {}, **task)


def test_a_row_without_an_input_keeps_its_place(tmp_path):
    first, second = process(tmp_path, roles={"prompt": "text", "system": "Answer"})["prompts"]
    assert [turn["content"] for turn in first["messages"]] == ["old", "=HYPERLINK(1)"]
    assert second.keys() == {"problem"}


def test_cells_stay_text_and_no_column_is_replaced(tmp_path):
    for name in ("out.xlsx", "out.csv"):
        assert process(tmp_path, added=ANSWERS, target=tmp_path / name) == {}
    head, first, second = openpyxl.load_workbook(tmp_path / "out.xlsx").active
    assert [cell.value for cell in head] == ["Answer", "text", "zip", "Answer 2"]
    assert [(cell.value, cell.data_type) for cell in first[1:]] == [
        ("=HYPERLINK(1)", "s"),
        ("00123", "s"),
        ("=1+1", "s"),
    ]
    assert second[-1].value == "bell\ufffd"
    rows = list(csv.reader((tmp_path / "out.csv").read_text(encoding="utf-8-sig").splitlines()))
    assert rows[1] == ["old", "'=HYPERLINK(1)", "00123", "'=1+1"]


def test_no_row_is_left_out_in_silence(tmp_path, monkeypatch):
    assert (
        "new.jsonl:2"
        in process(tmp_path, '{"a": "b"}\n{"a"\n{"a": "c"}\n', "new.jsonl", roles={"prompt": "a"})["error"]
    )
    monkeypatch.setattr(sheet, "MAX_ROWS", 1)
    assert "more than 1 rows" in process(tmp_path, roles={"prompt": "text"})["error"]
