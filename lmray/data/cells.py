"""Texts of a row that may be written as numbers: a label, a sum, a year."""

from __future__ import annotations

from lmray.data.base import Row
from lmray.data.chat.turns import optional_text, read_text


def cell_text(row: Row, column: str) -> str:
    """The text in `column`, or the number there as the file writes it. Raises DataError naming file, row and column."""
    number = _number(row, column)
    return read_text(row, column) if number is None else number


def optional_cell(row: Row, column: str | None) -> str:
    """The same of a column that may be missing or empty: then an empty text."""
    number = None if column is None else _number(row, column)
    return optional_text(row, column) if number is None else number


def _number(row: Row, column: str) -> str | None:
    value = row.value.get(column)
    return str(value) if type(value) in (int, float) else None
