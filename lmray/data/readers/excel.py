"""Reads one sheet of an Excel workbook with openpyxl; formulas give their last saved values."""

from __future__ import annotations

import warnings
import zipfile
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime, time
from importlib import import_module
from typing import Any

from lmray.data.base import DataRow
from lmray.data.limits import MAX_ROW_BYTES, MAX_UNPACKED_BYTES, LimitError
from lmray.data.readers.csv_files import Record, convert_records
from lmray.data.readers.data_file import DataFile
from lmray.errors import DataError, LmrayError, did_you_mean
from lmray.units import human_bytes


def read_excel(file: DataFile) -> Iterator[DataRow]:
    """Yields the rows of `file.sheet`, or of the first visible sheet, with their row numbers."""
    try:
        _check_size(file)
        with warnings.catch_warnings(action="ignore"):  # about unused styles and extensions
            book = import_module("openpyxl").load_workbook(file.path, read_only=True, data_only=True)
        with closing(book):
            yield from convert_records(_read_records(_choose_sheet(book, file), file.name), file, ",")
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


def _choose_sheet(book: Any, file: DataFile) -> Any:
    sheets = {sheet.title: sheet for sheet in book.worksheets}
    if file.sheet is not None:
        if file.sheet not in sheets:
            allowed, hint = ", ".join(sheets), did_you_mean(file.sheet, sheets)
            raise DataError(file.name, f"has no sheet `{file.sheet}`", allowed=allowed, hint=hint)
        return sheets[file.sheet]
    first = next((name for name, sheet in sheets.items() if sheet.sheet_state == "visible"), next(iter(sheets)))
    if others := [f"`{name}`" for name in sheets if name != first]:
        file.note(f"{file.name}: sheet `{first}` is read, not {', '.join(others)}; choose one with `sheet: NAME`")
    return sheets[first]


def _read_records(sheet: Any, name: str) -> Iterator[Record]:
    sheet.reset_dimensions()  # some programs write dimensions that are too small
    width = 0
    for number, values in enumerate(sheet.iter_rows(values_only=True), start=1):
        cells = [_format_cell(value) for value in values]
        if any(map(str.strip, cells)):
            width = max(width, len(cells))
            yield f"{name}:{number}", cells + [""] * (width - len(cells))


def _format_cell(value: Any) -> str:
    if isinstance(value, datetime):
        return value.date().isoformat() if value.time() == time() else value.isoformat(sep=" ")
    if isinstance(value, float):
        return f"{value:.15g}"  # as many digits as a spreadsheet shows
    return "" if value is None else str(value).lower() if isinstance(value, bool) else str(value)
