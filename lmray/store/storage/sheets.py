"""CSV for spreadsheets, in which text stays text."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable

FORMULA_STARTS = ("=", "+", "-", "@", "\uff1d", "\uff0b", "\uff0d", "\uff20")
"""The characters that start a formula, with their full-width forms, which spreadsheets in East Asian locales accept
too."""


def format_csv(rows: Iterable[Iterable[object]]) -> str:
    """`rows` as CSV. Text is quoted, so that no locale's delimiter splits it, and gets a leading `'` if a spreadsheet
    would take it for a formula."""
    sheet = io.StringIO()
    writer = csv.writer(sheet, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC)
    writer.writerows(map(escape_formula, row) for row in rows)
    return sheet.getvalue()


def escape_formula(cell: object) -> object:
    is_formula = isinstance(cell, str) and (cell.startswith(("\t", "\r")) or cell.lstrip().startswith(FORMULA_STARTS))
    return f"'{cell}" if is_formula else cell
