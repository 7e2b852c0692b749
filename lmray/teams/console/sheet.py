"""Reads the prompts of an uploaded table, or writes the table again with more columns. Runs in a child process of the
gateway, as the preview does."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import count, islice
from pathlib import Path
from typing import Any

import openpyxl
from openpyxl.cell import WriteOnlyCell
from openpyxl.cell.cell import ILLEGAL_CHARACTERS_RE

from lmray.data.base import DataRow
from lmray.data.cells.text import read_input
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.readers.files import read_rows
from lmray.errors import DataError
from lmray.store.storage.sheets import format_csv

MAX_ROWS = 5000
MAX_CELL_CHARS = 32_767
"""The maximum number of characters in a cell of a workbook."""
MAX_EXACT_INTEGER = 10**15


def list_prompts(rows: Sequence[DataRow], roles: Mapping[str, str], inputs: Sequence[str] = ()) -> list[dict[str, Any]]:
    """For each row its `messages`, as in training, or a `problem`. `roles`: the columns of `prompt`, and optionally of
    `context` and `system`. `inputs`: all columns of a prompt that has several."""
    others: Any = {"input": roles.get("context"), "system": roles.get("system"), "history": None}
    mapping = Alpaca(instruction=roles["prompt"], **others)

    def read(row: DataRow) -> dict[str, Any]:
        try:
            if len(inputs) > 1:
                row = DataRow(row.where, row.value | {roles["prompt"]: read_input(row, inputs)})
            messages = mapping.read_prompt(row)
        except DataError as error:
            return {"problem": error.found}
        return {"messages": messages} if messages[-1]["content"].strip() else {"problem": "the input is empty"}

    return [read(row) for row in rows]


def write_table(rows: Sequence[DataRow], added: Mapping[str, Sequence[str]], target: Path) -> None:
    """Writes `rows` and the columns `added` as .xlsx or .csv. An added column never replaces one of the file."""
    own = list(dict.fromkeys(column for row in rows for column in row.value))
    if any(len(cells) != len(rows) for cells in added.values()):
        raise DataError("columns", "do not have one cell for each row", allowed=f"{len(rows)} cells")
    table = [[*own, *(_choose_name(name, own) for name in added)]]
    for index, row in enumerate(rows):
        table.append([*(_to_cell(row.value.get(name)) for name in own), *(cells[index] for cells in added.values())])
    if target.suffix == ".csv":
        target.write_text(format_csv(table), encoding="utf-8-sig", errors="replace", newline="")
    else:
        _write_workbook(table, target)


def _choose_name(name: str, taken: Sequence[str]) -> str:
    if name not in taken:
        return name
    return next(f"{name} {number}" for number in count(2) if f"{name} {number}" not in taken)


def _to_cell(value: Any) -> Any:
    if isinstance(value, str) or (type(value) in (int, float) and abs(value) < MAX_EXACT_INTEGER):
        return value
    return "" if value is None else json.dumps(value, ensure_ascii=False, default=str)


def _write_workbook(table: Sequence[Sequence[Any]], target: Path) -> None:
    book = openpyxl.Workbook(write_only=True)
    sheet = book.create_sheet("Answers")

    def to_text_cell(text: str, number: int) -> Any:
        if len(text) > MAX_CELL_CHARS:
            found = f"has a cell of {len(text)} characters"
            raise DataError(f"row {number}", found, allowed=f"{MAX_CELL_CHARS} in a workbook", hint="download CSV")
        cell = WriteOnlyCell(sheet, ILLEGAL_CHARACTERS_RE.sub("\ufffd", text))
        cell.data_type = "s"  # also where it begins with `=`
        return cell

    for number, row in enumerate(table, start=1):
        sheet.append([to_text_cell(value, number) if isinstance(value, str) else value for value in row])
    book.save(target)


def process_file(path: Path, name: str, reading: Mapping[str, Any], **task: Any) -> dict[str, Any]:
    """Reads the rows of a file. If `task` has `roles`, returns their `prompts`; if it has `added` and `target`, writes
    the table. If any row is unreadable, returns an `error`."""
    try:
        rows = list(islice(read_rows(path, name, **reading), MAX_ROWS + 1))
        if len(rows) > MAX_ROWS:
            raise DataError(name, f"has more than {MAX_ROWS} rows", hint="split it, or use the batch API")
        if "roles" in task:
            return {"prompts": list_prompts(rows, task["roles"], task.get("inputs", ()))}
        write_table(rows, task["added"], Path(task["target"]))
    except DataError as error:
        return {"error": str(error)}
    return {}
