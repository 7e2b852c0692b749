"""Finds the choices of a multiple-choice question, and the column that names the right one."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from string import ascii_lowercase
from typing import Any, Literal

from lmray.data.cells.row_choices import normalize_index
from lmray.data.columns.kinds import MIN_SHARE, Column
from lmray.data.columns.table import (
    Table,
    is_named_answer,
)
from lmray.data.fields import parse_cell

FirstIndex = Literal[0, 1] | None
_NUMBERED_CHOICE = re.compile(
    r"(|choices?|options?|opt?|answer|ans|sol|solution|ending|candidate|選択肢|回答)[ _-]?(\d|[a-j])(?:[ _]text)?"
)


def take_choices(table: Table) -> tuple[list[Column], Column | None, FirstIndex]:
    """The columns with the choices of a question, the one that names the right choice, and the first index."""
    choices = _find_choices(table.free)
    if not choices:
        return [], None, 0
    options = [_list_options(cells) for cells in zip(*(column.values for column in choices), strict=True)]
    others = [column for column in table.free if column not in choices]
    keys = [key for key in map(_select_only_item, others) if _names_choices(key, options, choices)]
    named = [key for key in keys if key.meaning in ("answer", "derived", "choices") or key.has_word("label")]
    if not named and any(column.meaning == "answer" for column in others):
        keys = []
    keys = named or [key for key in keys if key.meaning is None and key.num_distinct > 1]
    if not keys:
        table.doubts.append(f"`{choices[0].name}` seems to hold choices, but no column names one of them in each row")
        return [], None, 0
    if len(keys) > 1 and not named:
        table.doubts.append(f"`{keys[1].name}` may name the right choice as well as `{keys[0].name}`")

    key = min(keys, key=lambda column: column.is_numeric)
    table.free = [one for one in others if not any(key.name in (one.name, f"{one.name}.0") for key in keys)]
    return choices, key, _find_first_index(table, key, options)


def _find_first_index(table: Table, key: Column, options: Sequence[list[str]]) -> FirstIndex:
    """None if `key` holds the choices' texts."""
    rows = [(text, own) for text, own in zip(key.texts, options, strict=True) if text]
    if sum(text in own for text, own in rows) >= MIN_SHARE * len(rows):
        if all(text in map(str, range(len(own) + 1)) for text, own in rows):
            table.doubts.append(f"`{key.name}` may hold the right choice itself, or its index (`first_index: 0`)")
        return None
    if not key.is_numeric:
        return 0

    rows = [(normalize_index(text), own) for text, own in rows]
    has_zero = any(text == "0" for text, _ in rows)
    has_last = any(text == str(len(own)) for text, own in rows)
    if has_zero == has_last:
        table.doubts.append(f"`{key.name}` may count the choices from 0, or from 1 (`first_index: 1`)")
    return 1 if has_last and not has_zero else 0


def _find_choices(columns: Sequence[Column]) -> list[Column]:
    """A column with a list of choices, or numbered columns with one each."""
    for column in columns:
        if column.meaning == "choices" and column.kind == "JSON" and not is_named_answer(column):
            return [column]
    groups = dict[str, dict[str, Column]]()
    for column in columns:
        if match := _NUMBERED_CHOICE.fullmatch(unicodedata.normalize("NFKC", column.key or column.name).casefold()):
            groups.setdefault(match[1], {})[match[2]] = column
    for group in groups.values():
        if 2 <= len(group) < len(columns):
            return [group[mark] for mark in sorted(group)]
    return [column for column in columns if _lists_possible_answers(column, columns)][:1]


def _lists_possible_answers(column: Column, columns: Sequence[Column]) -> bool:
    """Several `answers` are choices if another column names the right one; else each of them is right."""
    if column.words != ["answers"] or column.select("1").kind in ("empty", "JSON"):
        return False
    options = [_list_options([value]) for value in column.values]
    keys = [key for key in columns if key.is_named("correct label answer", "id idx index key")]
    marks = [key for key in keys if key.width < 2]  # a text may be only the best of several right answers
    return any(_names_choices(key, options, [column]) for key in marks)


def _list_options(cells: Sequence[Any]) -> list[str]:
    """The texts of one row's choices."""
    value = parse_cell(cells[0]) if len(cells) == 1 else list(cells)
    if isinstance(value, dict):
        value = value.get("text", list(value.values()))
    return [str(item).strip() for item in value] if isinstance(value, list) else []


def _select_only_item(column: Column) -> Column:
    """The item of lists that all have one."""
    if column.kind == "JSON" and column.select("0").cells and not column.select("1").cells:
        return column.select("0")
    return column


def _names_choices(key: Column, options: Sequence[list[str]], choices: Sequence[Column]) -> bool:
    """Whether the cells of `key` are indices, letters, column names or texts of their rows' choices."""
    names = [column.name for column in choices]
    num_found = 0
    for text, own in zip(key.texts, options, strict=True):
        marks = [*map(str, range(-1, len(own) + 1)), *ascii_lowercase[: len(own)]]
        num_found += bool(text) and (text in (*own, *names) or normalize_index(text).casefold() in marks)
    return num_found >= MIN_SHARE * len(key.cells)
