"""Reads the prompts of an uploaded table, or copies the table with more columns. Runs in a child process of the
gateway, as the preview does."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import count, islice
from pathlib import Path
from typing import Any

import openpyxl
from openpyxl.cell import WriteOnlyCell

from lmray.data.base import DataRow
from lmray.data.cells.text import read_input
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.readers.blocks import parse_pieces
from lmray.data.readers.csv_files import read_records, sniff_dialect
from lmray.data.readers.data_file import KNOWN_COLUMNS, DataFile
from lmray.data.readers.excel import open_sheet
from lmray.data.readers.files import read_pieces
from lmray.data.readers.quoting import JOINED_DELIMITERS
from lmray.data.readers.tables import Record, split_header
from lmray.data.readers.unused_columns import check_cells
from lmray.errors import DataError
from lmray.store.storage.sheets import escape_formula
from lmray.teams.console.workbook import NOT_IN_XML, add_columns, escape_text

MAX_ROWS = 5000
MAX_EXACT_INTEGER = 10**15
_AMOUNT = re.compile(r"[+-][0-9 .,]*")
_LINE_END = re.compile(r"\r\n?|\n")

Cell = str | int | float
AddedCells = Mapping[int, Sequence[str]]
"""The cells that are added, by the number of their row. The first row is the header."""


def process_file(
    path: Path,
    name: str,
    reading: Mapping[str, Any],
    *,
    roles: Mapping[str, str] | None = None,
    inputs: Sequence[str] = (),
    added: Mapping[str, Sequence[str]] | None = None,
    target: str | None = None,
) -> dict[str, Any]:
    """With a `target`, copies a file there with the columns `added`. Otherwise returns the `prompts` of its rows, for
    the arguments of `list_prompts`. Returns an `error` if the file cannot be divided into rows."""
    roles = roles or {}
    file = DataFile(path, name, columns=(*KNOWN_COLUMNS, *roles.values(), *inputs), keeps_bad_cells=True, **reading)
    try:
        rows = list(islice(parse_pieces(read_pieces(file), file.bad_row), MAX_ROWS + 1))
        if not rows:
            raise DataError(name, "has no rows", hint="it needs a row of column names, and the inputs below it")
        if len(rows) > MAX_ROWS:
            raise DataError(name, f"has more than {MAX_ROWS} rows", hint="split it, or use the batch API")
        if target is None:
            return {"prompts": list_prompts(rows, roles, inputs)}
        _copy_table(file, rows, added or {}, Path(target))
    except DataError as error:
        return {"error": str(error)}
    return {}


def list_prompts(rows: Sequence[DataRow], roles: Mapping[str, str], inputs: Sequence[str] = ()) -> list[dict[str, Any]]:
    """For each row its `messages`, as in training, or a `problem`. `roles`: the columns of `prompt`, and optionally of
    `context` and `system`. `inputs`: all columns of a prompt that has several."""
    others: Any = {"input": roles.get("context"), "system": roles.get("system"), "history": None}
    mapping = Alpaca(instruction=roles["prompt"], **others)

    def read(row: DataRow) -> dict[str, Any]:
        try:
            check_cells(row, mapping.read_prompt, used=inputs)
            if len(inputs) > 1:
                row = DataRow(row.where, row.value | {roles["prompt"]: read_input(row, inputs)})
            messages = mapping.read_prompt(row)
        except DataError as error:
            return {"problem": error.found}
        return {"messages": messages} if messages[-1]["content"].strip() else {"problem": "the input is empty"}

    return [read(row) for row in rows]


def _copy_table(file: DataFile, rows: Sequence[DataRow], added: Mapping[str, Sequence[str]], target: Path) -> None:
    """Writes `file` with the columns `added` as .xlsx or .csv. Its cells are taken from the file itself, since `rows`
    have only what a reader sees."""
    if any(len(cells) != len(rows) for cells in added.values()):
        raise DataError("columns", "do not have one cell for each row", allowed=f"{len(rows)} cells")

    if file.kind == ".xlsx":
        with open_sheet(file) as sheet:
            added_cells = _place_below_header(list(sheet.read_records()), file, added)
        if target.suffix == ".xlsx":
            add_columns(file.path, sheet.part, added_cells, target)
        else:
            with open_sheet(file) as sheet:
                table = dict(enumerate(sheet.read_values(), start=1))
            _convert_table(table, added_cells, target)
    elif file.kind in (".csv", ".tsv"):
        dialect = sniff_dialect(file)
        records = list(read_records(file, dialect))
        if dialect.header is not None and dialect.header.number == 0:  # the file has no header, and gets none
            added_cells = _place_cells([0, *(record.number for record in records)], (), added)
        else:
            added_cells = _place_below_header(records, file, added)
        if target.suffix == ".csv":
            _extend_lines(file, dialect.delimiter, records, added_cells, target)
        else:
            _convert_table({record.number: record.cells for record in records}, added_cells, target)
    else:
        names = list(dict.fromkeys(column for row in rows for column in row.value))
        values = ([_to_cell(row.value.get(name)) for name in names] for row in rows)
        table = dict(enumerate([names, *values]))
        _convert_table(table, _place_cells(list(table), names, added), target)


def _place_below_header(records: Sequence[Record], file: DataFile, added: Mapping[str, Sequence[str]]) -> AddedCells:
    header, body = split_header(iter(records), file)
    assert header is not None, "the file has rows"
    return _place_cells([record.number for record in (header, *body)], header.cells, added)


def _place_cells(numbers: Sequence[int], own_names: Sequence[str], added: Mapping[str, Sequence[str]]) -> AddedCells:
    """`numbers` are those of the header and of the rows. An added column gets a name that no other column has."""
    taken = {name.strip().casefold() for name in own_names}
    columns = []
    for wanted, cells in added.items():
        candidates = (wanted if number == 1 else f"{wanted} {number}" for number in count(1))
        name = next(name for name in candidates if name.casefold() not in taken)
        taken.add(name.casefold())
        columns.append([NOT_IN_XML.sub("\ufffd", text) for text in (name, *cells)])
    return {number: [column[index] for column in columns] for index, number in enumerate(numbers)}


def _to_cell(value: object) -> Cell:
    if isinstance(value, str | int | float) and not isinstance(value, bool):
        return value
    return "" if value is None else json.dumps(value, ensure_ascii=False, default=str)


def _extend_lines(file: DataFile, delimiter: str, records: Sequence[Record], added: AddedCells, target: Path) -> None:
    """Writes the file's own lines, with the added cells at the end of their records."""
    lines = list(file.iter_lines())
    width = max(len(record.cells) for record in records if record.number in added)

    # In a file that was written by joining cells, a quote is an ordinary character, and no cell can hold the delimiter
    # or a line break. If an added cell does, the whole file needs quoting.
    own_texts = [lines[record.number - 1].rstrip("\r\n") for record in records]
    has_quotes = any('"' in text for text in own_texts)
    is_literal = own_texts == [delimiter.join(record.cells) for record in records]
    is_joined = has_quotes and is_literal and (delimiter in JOINED_DELIMITERS or file.quoting == "none")
    has_breaks = any(delimiter in cell or _LINE_END.search(cell) for cells in added.values() for cell in cells)

    for record in records:
        index = record.number - 1 + sum(len(_LINE_END.findall(cell)) for cell in record.cells)
        text = lines[index].rstrip("\r\n")
        line_end = lines[index].removeprefix(text)
        if is_joined and has_breaks:
            text = delimiter.join(_quote(cell, delimiter) for cell in record.cells)
        if record.number in added:
            cells = [str(escape_formula(cell)) for cell in added[record.number]]
            if has_breaks or not is_joined:
                cells = [_quote(cell, delimiter) for cell in cells]
            padding = [""] * (width - len(record.cells))
            text = delimiter.join([text, *padding, *cells])
        lines[index] = text + line_end
    _write_lines(lines, target)


def _convert_table(table: Mapping[int, Sequence[Cell]], added: AddedCells, target: Path) -> None:
    """Writes the rows of `table`, by their numbers, in another format than they came in."""
    width = max(len(cells) for cells in table.values())
    rows = []
    for number, cells in table.items():
        padding = [""] * (width - len(cells))
        rows.append([*cells, *padding, *added.get(number, [""] * len(added[min(added)]))])
    if target.suffix == ".csv":
        _write_lines((",".join(map(_format_converted, row)) + "\r\n" for row in rows), target)
    else:
        _write_workbook(rows, target)


def _format_converted(cell: Cell) -> str:
    """Text that was no formula in its file must not become one in CSV."""
    if not isinstance(cell, str):
        return repr(cell)
    return _quote(cell if _AMOUNT.fullmatch(cell) else str(escape_formula(cell)), ",")


def _quote(text: str, delimiter: str) -> str:
    """A spreadsheet splits CSV at the delimiter of its own locale, so every usual delimiter needs quotes."""
    special = '"\t' if delimiter == "\t" else f'"\t,;|{delimiter}'
    if _LINE_END.search(text) or text.startswith(" ") or any(character in text for character in special):
        return '"' + text.replace('"', '""') + '"'
    return text


def _write_lines(lines: Iterable[str], target: Path) -> None:
    """The file's own encoding may lack the characters of an answer. Excel knows UTF-8 by its byte order mark."""
    target.write_text("".join(lines), encoding="utf-8-sig", errors="replace", newline="")


def _write_workbook(rows: Sequence[Sequence[Cell]], target: Path) -> None:
    book = openpyxl.Workbook(write_only=True)
    sheet = book.create_sheet("Answers")

    def make_cell(value: Cell, number: int) -> Any:
        # Left to itself, openpyxl would round a number, and take `=1+1` for a formula.
        cell = WriteOnlyCell(sheet, escape_text(str(value), number))
        cell.data_type = "n" if not isinstance(value, str) and abs(value) < MAX_EXACT_INTEGER else "s"
        return cell

    cells = [[make_cell(value, number) for value in row] for number, row in enumerate(rows, start=1)]
    for row in cells:
        sheet.append(row)
    book.save(target)
