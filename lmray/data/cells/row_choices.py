"""The choices of a multiple-choice row, and the one that its answer points to."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from string import ascii_uppercase
from typing import Any

from lmray.data.base import DataRow
from lmray.data.cells.text import format_cell
from lmray.data.chat.turns import read_column
from lmray.data.fields import parse_cell
from lmray.data.values import describe_type
from lmray.errors import DataError

_NUMBER = re.compile(r"-?[0-9]{1,9}(\.[0-9]{1,30})?([eE][-+]?[0-9]{1,2})?")


@dataclass(frozen=True)
class RowChoices:
    texts: tuple[str, ...]
    """A row with fewer choices than the table has columns has empty ones."""
    keys: tuple[str, ...] = ()
    """What the data calls each choice, if anything."""

    def render(self) -> str:
        """A line for each choice. It has a letter, since one choice may refer to others."""
        return "\n".join(f"{mark}. {text}" for mark, text in zip(self._list_marks(), self.texts, strict=True) if text)

    def _list_marks(self) -> tuple[str, ...]:
        if self.keys and all(len(key) == 1 for key in self.keys):
            return self.keys
        if len(self.texts) <= len(ascii_uppercase):
            return tuple(ascii_uppercase[: len(self.texts)])
        return tuple(f"#{index + 1}" for index in range(len(self.texts)))

    def select(self, answer: str, first_index: int | None, where: str) -> str:
        """The text of the choice that `answer` points to; empty if the row has no answer. Raises DataError.

        The answer `2` may be both an index and a choice's text, so `first_index` decides that for all rows."""
        if not answer or (first_index is None and answer in self.texts):
            return answer
        found = f"`{answer[:80]}` is none of the row's {sum(map(bool, self.texts))} choices"
        if first_index is None:
            raise DataError(where, found, allowed="a choice's text", hint="for indices, set `first_index: 0`")

        by_key = {"-1": ""}  # the Hub's value for a hidden answer
        if not any(key.isdigit() for key in self.keys):
            by_key |= {str(index): text for index, text in enumerate(self.texts, first_index) if text}
        for keys in (self._list_marks(), self.keys):
            by_key |= {_fold_key(key): text for key, text in zip(keys, self.texts, strict=False) if text}
        if _fold_key(answer) in by_key:
            return by_key[_fold_key(answer)]

        other = 1 - first_index
        hint = f"set `first_index: {other}` if indices count from {other}, or `first_index: null` for choices' texts"
        raise DataError(where, found, allowed=f"an index from {first_index}, or a letter", hint=hint)


def _fold_key(key: str) -> str:
    """`(B)` -> `b`, and `2.0` -> `2`."""
    key = unicodedata.normalize("NFKC", key).strip("() ").removesuffix(".").casefold()
    return normalize_index(key)


def normalize_index(text: str) -> str:
    """`2` for `2.0` and `2.00E+00`, as spreadsheets and NumPy write it. Any text but a whole number stays as it is."""
    if not _NUMBER.fullmatch(text) or text.lstrip("-").isdigit():
        return text
    number = Decimal(text)
    return str(int(number)) if number == int(number) else text


def read_choices(row: DataRow, columns: Sequence[str]) -> RowChoices:
    """The choices in one column each, or all in a single one. Raises DataError if there are fewer than two."""
    cells = [read_column(row, column) for column in columns]
    keys, items = (list(columns), cells) if len(columns) > 1 else _unpack(parse_cell(cells[0]))
    texts = tuple((format_cell(item) or "").strip() for item in items)
    if sum(map(bool, texts)) < 2:
        found = f"holds {describe_type(cells[0])}, and the row has fewer than two choices"
        raise DataError(row.locate(columns[0]), found, allowed="a JSON list of choices, or a column for each")
    return RowChoices(texts, tuple(map(str, keys)))


def _unpack(cell: object) -> tuple[list[Any], list[Any]]:
    """The keys, if there are any, and the choices of one cell."""
    if isinstance(cell, dict) and isinstance(cell.get("text"), list):
        keys = cell.get("label")
        has_keys = isinstance(keys, list) and len(keys) == len(cell["text"])
        return cell["label"] if has_keys else [], cell["text"]
    if isinstance(cell, dict):
        return list(cell), list(cell.values())
    if not isinstance(cell, list):
        return [], []
    if all(isinstance(item, dict) and "text" in item for item in cell):
        keys = [item["label"] for item in cell if "label" in item]
        return keys if len(keys) == len(cell) else [], [item["text"] for item in cell]
    return [], cell
