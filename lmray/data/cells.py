"""Text columns that may hold numbers, such as a label, an amount or a year."""

from __future__ import annotations

import math

from lmray.data.base import DataRow
from lmray.data.chat.turns import get_text, read_text


def read_cell(row: DataRow, column: str) -> str:
    """The text in `column`; a number is converted to text. Raises DataError with the file, row and column."""
    if _is_nan(row, column):
        return read_text(DataRow(row.where, {column: None}), column)
    number = _format_number(row, column)
    return read_text(row, column) if number is None else number


def read_optional_cell(row: DataRow, column: str | None) -> str:
    """Like `read_cell`, but a missing or null column gives an empty string."""
    if column is None or _is_nan(row, column):
        return ""
    number = _format_number(row, column)
    return get_text(row, column) if number is None else number


def _is_nan(row: DataRow, column: str) -> bool:
    """The readers make NaN null, but one may come from JSON within a cell."""
    value = row.value.get(column)
    return isinstance(value, float) and math.isnan(value)


def _format_number(row: DataRow, column: str) -> str | None:
    value = row.value.get(column)
    return str(value) if type(value) in (int, float) else None
