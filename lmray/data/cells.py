"""Text columns that may hold numbers, such as a label, an amount or a year."""

from __future__ import annotations

from lmray.data.base import Row
from lmray.data.chat.turns import optional_text, read_text


def cell_text(row: Row, column: str) -> str:
    """The text in `column`; a number is converted to text. Raises DataError with the file, row and column."""
    number = _format_number(row, column)
    return read_text(row, column) if number is None else number


def optional_cell(row: Row, column: str | None) -> str:
    """Like `read_cell`, but a missing or null column gives an empty string."""
    number = None if column is None else _format_number(row, column)
    return optional_text(row, column) if number is None else number


def _format_number(row: Row, column: str) -> str | None:
    value = row.value.get(column)
    return str(value) if type(value) in (int, float) else None
