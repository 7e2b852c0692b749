"""Reads one sheet of an Excel workbook with openpyxl, as it is shown; formulas give their last saved values."""

from __future__ import annotations

import re
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from datetime import datetime
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lmray.common.units import human_bytes
from lmray.data.base import DataRow
from lmray.data.limits import MAX_ROW_BYTES, MAX_UNPACKED_BYTES, LimitError
from lmray.data.readers.data_file import DataFile
from lmray.data.readers.number_formats import format_value
from lmray.data.readers.tables import Record, convert_records
from lmray.errors import DataError, LmrayError, did_you_mean

if TYPE_CHECKING:
    from openpyxl import Workbook

MAX_LISTED = 10
_LAYOUT_TAG = re.compile(rb"<(?:\w+:)?(mergeCell|(?:row|col)(?=[^>]*\shidden=.(?:1|true)))\s([^>]*)")
_ATTRIBUTE = re.compile(r"""(\w+)=["']([^"']*)""")
_EAST_ASIAN_DATES = frozenset((*range(27, 37), *range(50, 59)))
"""Built-in number formats that openpyxl takes for plain numbers."""


def read_excel(file: DataFile) -> Iterator[DataRow]:
    """Yields the rows of `file.sheet`, or of the first visible sheet, with their row numbers."""
    try:
        _check_size(file)
        with warnings.catch_warnings(action="ignore"):  # about unused styles and extensions
            book = import_module("openpyxl").load_workbook(file.path, read_only=True, data_only=True)
        with closing(book):
            sheet = _choose_sheet(book, file)
            layout = _read_layout(sheet)
            yield from convert_records(_read_records(sheet, layout, file), file, None, hidden=layout.hidden_columns)
    except (LmrayError, FileNotFoundError, PermissionError):
        raise
    except Exception as error:  # a corrupt file can raise anything
        found = f"is not a readable .xlsx file: {type(error).__name__}: {str(error)[:160]}"
        raise DataError(file.name, found, hint="save it again, as .xlsx or as CSV UTF-8") from None


def _check_size(file: DataFile) -> None:
    with zipfile.ZipFile(file.path) as archive:
        parts = [part for part in archive.infolist() if part.filename.endswith(".xml")]
    is_bomb = any(part.file_size > max(MAX_ROW_BYTES, 200 * part.compress_size) for part in parts)
    if is_bomb or sum(part.file_size for part in parts) > MAX_UNPACKED_BYTES:
        allowed = f"{human_bytes(MAX_UNPACKED_BYTES)}, and 200 times its compressed size"
        raise LimitError(file.name, "is too large when decompressed", allowed=allowed, hint="save it as CSV UTF-8")


def _choose_sheet(book: Workbook, file: DataFile) -> Any:
    sheets = {sheet.title: sheet for sheet in book.worksheets}
    if file.sheet is not None:
        if file.sheet not in sheets:
            allowed = ", ".join(sheets)
            hint = did_you_mean(file.sheet, sheets)
            raise DataError(file.name, f"has no sheet `{file.sheet}`", allowed=allowed, hint=hint)
        return sheets[file.sheet]
    first = next((name for name, sheet in sheets.items() if sheet.sheet_state == "visible"), next(iter(sheets)))
    if others := [f"`{name}`" for name in sheets if name != first]:
        file.note(f"{file.name}: sheet `{first}` is read, not {', '.join(others)}; choose one with `sheet: NAME`")
    return sheets[first]


@dataclass
class _Layout:
    """What a sheet's XML says beside its values. Rows count from 1, columns from 0."""

    hidden_rows: set[int] = field(default_factory=set)
    hidden_columns: set[int] = field(default_factory=set)
    last_rows: dict[tuple[int, int], int] = field(default_factory=dict)
    """The last row of each range of merged cells, by the row and column of its first cell."""


def _read_layout(sheet: Any) -> _Layout:
    """Merged cells are listed after all rows, and openpyxl reads them only if it holds the whole workbook in memory."""
    layout = _Layout()
    rest = b""
    with sheet._get_source() as source:
        while chunk := source.read(2**22):
            tags, _, rest = (rest + chunk).rpartition(b">")
            for tag, text in _LAYOUT_TAG.findall(tags):
                attributes = dict(_ATTRIBUTE.findall(text.decode()))
                if tag == b"mergeCell":
                    column, row, _, last_row = import_module("openpyxl.utils").range_boundaries(attributes["ref"])
                    layout.last_rows[row or 1, (column or 1) - 1] = last_row or 1
                elif tag == b"col":
                    layout.hidden_columns.update(range(int(attributes["min"]) - 1, min(int(attributes["max"]), 2**14)))
                elif "r" in attributes:
                    layout.hidden_rows.add(int(attributes["r"]))
    return layout


def _read_records(sheet: Any, layout: _Layout, file: DataFile) -> Iterator[Record]:
    """The visible rows. Merged cells have their text in each of their rows, in their first column."""
    sheet.reset_dimensions()  # some programs write dimensions that are too small
    merged: dict[int, tuple[int, str, bool]] = {}  # by column: the last row, the text, and whether it is an error
    follows_blank = False
    has_noted = False
    for number, row in enumerate(sheet.iter_rows(), start=1):
        cells = ["" if cell.value is None else _format_cell(cell, sheet.parent.epoch) for cell in row]
        errors = [column for column, cell in enumerate(row) if cell.data_type == "e"]
        is_blank = not any(map(str.strip, cells))
        merged = {column: entry for column, entry in merged.items() if entry[0] >= number}
        for column, (_, text, is_error) in merged.items():
            cells += [""] * (column + 1 - len(cells))
            cells[column] = text
            errors += [column] * is_error
        for column in (column for column in range(len(row)) if (number, column) in layout.last_rows):
            merged[column] = layout.last_rows[number, column], cells[column], column in errors
        if not is_blank and number not in layout.hidden_rows:
            yield Record(number, cells, follows_blank, errors)
        elif not is_blank and not has_noted:
            has_noted = True
            file.note(f"{file.name}: hidden row {_list_numbers(layout.hidden_rows)}; unhide it, or clear the filter")
        follows_blank = is_blank and not merged


def _list_numbers(numbers: set[int]) -> str:
    more = f" and {len(numbers) - MAX_LISTED} more" if len(numbers) > MAX_LISTED else ""
    return ", ".join(map(str, sorted(numbers)[:MAX_LISTED])) + more


def _format_cell(cell: Any, epoch: datetime) -> str:
    value = cell.value
    if isinstance(value, str) and "_x" in value:  # UTF-16 code units that XML cannot hold
        units = import_module("openpyxl.utils.escape").unescape(value).encode("utf-16", "surrogatepass")
        value = units.decode("utf-16", "replace").replace("\r\n", "\n")
    elif type(value) in (int, float) and cell.style_array.numFmtId in _EAST_ASIAN_DATES:
        value = import_module("openpyxl.utils.datetime").from_excel(value, epoch)
    return format_value(value, cell.number_format)
