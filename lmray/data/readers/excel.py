"""Reads one sheet of an Excel workbook with openpyxl, as it is shown; formulas give their last saved values."""

from __future__ import annotations

import re
import tempfile
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from importlib import import_module
from typing import IO, TYPE_CHECKING, Any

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
MAX_COLUMNS = 2**14
_LAYOUT_TAG = re.compile(rb"<(?:\w+:)?(mergeCell|(?:row|col)(?=[^>]*\shidden=.(?:1|true)))\s([^>]*)")
_EMPTY_CELL = re.compile(rb"<(?:\w+:)?c\s[^>]*+(?:(?<=/)>|>\s*</(?:\w+:)?c>)(?=\s*<(?:/|(?:\w+:)?c\s[^>]*?\br=))")
_EMPTY_ROW = re.compile(rb"<(?:\w+:)?row\s[^>]*+(?:(?<=/)>|>\s*</(?:\w+:)?row>)(?=\s*<(?:/|(?:\w+:)?row\s[^>]*?\br=))")
"""A cell or a row without an `r` has its place from those before it, so the element before it is not matched."""
_ATTRIBUTE = re.compile(r"""(\w+)=["']([^"']*)""")
_EAST_ASIAN_DATES = frozenset((*range(27, 37), *range(50, 59)))
"""Built-in number formats that openpyxl takes for plain numbers."""


def read_excel(file: DataFile) -> Iterator[DataRow]:
    """Yields the rows of `file.sheet`, or of the first visible sheet, with their row numbers."""
    with open_sheet(file) as sheet:
        yield from convert_records(sheet.read_records(), file, None, hidden=sheet.hidden_columns)


@contextmanager
def open_sheet(file: DataFile) -> Iterator[Sheet]:
    """Opens `file.sheet`, or the first visible sheet. Raises DataError, also for what fails while it is open."""
    try:
        _check_size(file)
        with warnings.catch_warnings(action="ignore"):  # about unused styles and extensions
            book = import_module("openpyxl").load_workbook(file.path, read_only=True, data_only=True)
        with closing(book), tempfile.TemporaryFile() as xml:
            yield Sheet(_choose_sheet(book, file), file, xml)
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


class Sheet:
    """An open sheet, whose rows can be read once. Rows count from 1, columns from 0."""

    def __init__(self, sheet: Any, file: DataFile, xml: IO[bytes]):
        """Fills `xml`, from which openpyxl then reads the sheet."""
        self._sheet = sheet
        self._file = file
        self.part: str = sheet._worksheet_path
        """The name of the sheet's XML in the workbook's archive."""
        self.hidden_columns = set[int]()
        self._hidden_rows = set[int]()
        self._last_rows = dict[tuple[int, int], int]()
        """The last row of each range of merged cells, by the row and column of its first cell."""

        rest = b""
        with sheet._get_source() as source:
            while chunk := source.read(2**22):
                tags, bracket, rest = (rest + chunk).rpartition(b">")
                tags += bracket
                # openpyxl fills each row up to its last cell, also if that cell has nothing but a format.
                if b"<![CDATA[" not in tags:  # text in it may look like a cell
                    tags = _EMPTY_ROW.sub(b"", _EMPTY_CELL.sub(b"", tags))
                self._read_layout(tags)
                xml.write(tags)
        xml.write(rest)
        xml.seek(0)
        sheet._get_source = lambda: xml
        sheet.reset_dimensions()  # they include empty cells, and some programs write dimensions that are too small

    def _read_layout(self, tags: bytes) -> None:
        """Merged cells are listed after all rows, and openpyxl reads them only with the whole workbook in memory."""
        for tag, text in _LAYOUT_TAG.findall(tags):
            attributes = dict(_ATTRIBUTE.findall(text.decode()))
            if tag == b"mergeCell":
                column, row, _, last_row = import_module("openpyxl.utils").range_boundaries(attributes["ref"])
                self._last_rows[row or 1, (column or 1) - 1] = last_row or 1
            elif tag == b"col":
                self.hidden_columns.update(range(int(attributes["min"]) - 1, min(int(attributes["max"]), MAX_COLUMNS)))
            elif "r" in attributes:
                self._hidden_rows.add(int(attributes["r"]))

    def read_records(self) -> Iterator[Record]:
        """The visible rows. Merged cells have their text in each of their rows, in their first column."""
        merged: dict[int, tuple[int, str, bool]] = {}  # by column: the last row, the text, and whether it is an error
        follows_blank = False
        has_noted = False
        for number, row in enumerate(self._sheet.iter_rows(), start=1):
            cells = ["" if cell.value is None else format_value(_read_value(cell), cell.number_format) for cell in row]
            errors = [column for column, cell in enumerate(row) if cell.data_type == "e" and cells[column]]
            is_blank = not any(map(str.strip, cells))
            merged = {column: entry for column, entry in merged.items() if entry[0] >= number}
            for column, (_, text, is_error) in merged.items():
                cells += [""] * (column + 1 - len(cells))
                cells[column] = text
                errors += [column] * is_error
            for column in (column for column in range(len(row)) if (number, column) in self._last_rows):
                merged[column] = self._last_rows[number, column], cells[column], column in errors
            if not is_blank and number not in self._hidden_rows:
                yield Record(number, cells, follows_blank, errors)
            elif not is_blank and not has_noted:
                has_noted = True
                numbers = _list_numbers(self._hidden_rows)
                self._file.note(f"{self._file.name}: hidden row {numbers}; unhide it, or clear the filter")
            follows_blank = is_blank and not merged

    def read_values(self) -> Iterator[list[str | float]]:
        """All rows, hidden or blank, with values that no number format has rounded."""
        for row in self._sheet.iter_rows():
            yield [_read_exactly(cell) for cell in row]


def _list_numbers(numbers: set[int]) -> str:
    more = f" and {len(numbers) - MAX_LISTED} more" if len(numbers) > MAX_LISTED else ""
    return ", ".join(map(str, sorted(numbers)[:MAX_LISTED])) + more


def _read_value(cell: Any) -> Any:
    value = cell.value
    if isinstance(value, str) and "_x" in value:  # UTF-16 code units that XML cannot hold
        units = import_module("openpyxl.utils.escape").unescape(value).encode("utf-16", "surrogatepass")
        return units.decode("utf-16", "replace").replace("\r\n", "\n")
    if type(value) in (int, float) and cell.style_array.numFmtId in _EAST_ASIAN_DATES:
        return import_module("openpyxl.utils.datetime").from_excel(value, cell.parent.parent.epoch)
    return value


def _read_exactly(cell: Any) -> str | float:
    """A number, or text. A number keeps the leading zeros of its format, and a date is in ISO 8601."""
    value = _read_value(cell)
    if type(value) not in (int, float):
        return "" if value is None else format_value(value, "General")
    shown = format_value(value, cell.number_format)
    return shown if re.fullmatch(r"0[0-9]+", shown) and int(shown) == value else value
