"""A file's columns, first rows and guessed roles."""

from __future__ import annotations

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.data.base import DataRow
from lmray.data.guessing.guess import inspect_source
from lmray.errors import DataError
from lmray.teams.console import preview, team_routes
from lmray.teams.console.preview import preview_file
from lmray.teams.console.sheet import list_prompts
from lmray.teams.fine_tuning.request import FineTuningRequest
from lmray.teams.programs.sources import make_sources
from tests.public_tables import Table
from tests.unit.teams.console.endpoints import HOSTILE, make_tickets, make_workbook

TURNS = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "ho"}]


def test_a_workbook_has_its_sheets_rows_and_a_guess(tmp_path):
    (path := tmp_path / "file-1.xlsx").write_bytes(make_workbook(notes=[], tickets=make_tickets()))
    first, second = preview_file(path, "mine.xlsx"), preview_file(path, "mine.xlsx", "tickets")
    assert first["error"].startswith("mine.xlsx: has no rows")
    assert first["sheets"] == second["sheets"] == ["notes", "tickets"]
    assert second["columns"] == ["id", "Ticket", "Team"] and second["rows"][0] == ["1", HOSTILE, "<b>billing</b>"]
    assert (len(second["rows"]), second["num_rows"], second["is_counted"]) == (preview.NUM_ROWS, 24, True)
    assert (second["format"], second["guess"]) == (None, {"prompt": "Ticket", "completion": "Team"})
    assert "tickets" in preview_file(path, "mine.xlsx", "ticket")["error"]


@pytest.mark.parametrize(
    ("row", "format", "guess"),
    [
        ({"messages": TURNS}, "messages", {}),
        ({"prompt": "a", "chosen": "b", "rejected": "c"}, "preference", {}),
        ({"instruction": "a", "output": "b"}, "alpaca", {"prompt": "instruction", "completion": "output"}),
        ({"text": "a", "label": "b"}, None, {"prompt": "text", "completion": "label"}),
        (
            {"q": "a", "context": "b", "answer": "c"},
            None,
            {"prompt": "q", "completion": "answer", "context": "context"},
        ),
        ({"text": "a"}, None, {}),
    ],
)
def test_formats_and_roles(tmp_path, row, format, guess):
    (path := tmp_path / "a.jsonl").write_text(f"{json.dumps(row)}\nnot JSON\n{json.dumps(row)}\n")
    found = preview_file(path, "a.jsonl")
    assert (found["format"], found["guess"], found["num_rows"]) == (format, guess, 2)
    assert all(isinstance(cell, str) for cell in found["rows"][0]), "the page shows cells as text"


@pytest.mark.parametrize(
    "cover",
    [[["Help desk"], ["Made in May."], ["Internal."]], [["項目", "内容"], ["作成", "総務部"], ["版", "第二版"]]],
)
def test_a_cover_sheet_is_doubted_by_the_command_the_console_and_the_api(tmp_path, cover):
    path = tmp_path / "a.xlsx"
    path.write_bytes(make_workbook(front=cover, tickets=make_tickets()))
    doubt = preview_file(path, "a.xlsx")["doubt"]
    with pytest.raises(DataError) as command:
        inspect_source(str(path))
    with pytest.raises(DataError) as api:
        make_sources([str(path)], FineTuningRequest(model="m", training_file="file-1"), print, print)
    assert doubt in command.value.found and doubt in api.value.found
    assert "`tickets`" in api.value.hint and '{"sheet": ' in api.value.hint
    assert "cover" not in (preview_file(path, "a.xlsx", "front")["doubt"] or "")


def test_the_console_and_the_api_doubt_which_of_two_labels_is_the_answer(tmp_path):
    path = Table("", "text=text, category=a|b, team=c|d").write(tmp_path)
    with pytest.raises(DataError) as api:
        make_sources([str(path)], FineTuningRequest(model="m", training_file="file-1"), print, print)
    doubt = preview_file(path, "a.jsonl")["doubt"]
    assert "`team`" in doubt and doubt in api.value.found


def test_long_cells_and_long_files_are_cut(tmp_path, monkeypatch):
    monkeypatch.setattr(preview, "MAX_COUNTED_ROWS", 30)
    (path := tmp_path / "a.csv").write_text("question,answer\n" + f"{'x' * 1000},y\n" * 31)
    found = preview_file(path, "a.csv")
    assert (found["num_rows"], found["is_counted"]) == (30, False)
    assert len(found["rows"][0][0]) == preview.MAX_CELL_CHARS + 1


@pytest.mark.parametrize(("suffix", "problem"), [(".xlsx", "not a readable .xlsx"), (".jsonl", "mine:1")])
def test_an_unreadable_file_is_named_without_its_path(tmp_path, suffix, problem):
    (path := tmp_path / f"a{suffix}").write_bytes(b"{broken\n")
    error = preview_file(path, "mine")["error"]
    assert problem in error and str(tmp_path) not in error


def test_the_child_reads_parquet_within_its_limits(tmp_path):
    pq.write_table(pa.table({"question": ["a"], "answer": ["b"], "blob": [b"1"]}), path := tmp_path / "a.parquet")
    assert team_routes._run_child(team_routes.PREVIEW_READER, path, "mine", {})["rows"] == [["a", "b", '"…"']]


def test_a_reader_that_hangs_or_dies_gives_an_error(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "dies.py").write_text("raise MemoryError")
    (tmp_path / "hangs.py").write_text("import signal; signal.pause()")
    assert "mine: its reader failed" in team_routes._run_child("dies:read", tmp_path, "mine", {})["error"]
    monkeypatch.setattr(team_routes, "PREVIEW_TIMEOUT_S", 0.01)
    assert "within 0.01 s" in team_routes._run_child("hangs:read", tmp_path, "mine", {})["error"]


def test_several_inputs_are_shown_and_answered_as_they_are_trained(tmp_path):
    rows = [
        {"title": f"Box {n}", "body": f"It is {n} days late.", "team": "ab"[n % 2], "type": n % 3} for n in range(9)
    ]
    (path := tmp_path / "a.json").write_text(json.dumps(rows))
    found = preview_file(path, "a.json")
    assert found["guess"] == {"prompt": ["title", "body"], "completion": "team"} and "`type`" in found["doubt"]
    (prompt,) = list_prompts([DataRow("", rows[0])], {"prompt": "body"}, ["title", "body"])
    assert found["example"] == [["user", prompt["messages"][0]["content"]], ["assistant", "a"]]
