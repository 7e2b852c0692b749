"""Tells which labels are one label in several spellings, and which cells list several labels."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Collection, Hashable, Iterable

from lmray.data.fields import parse_cell

FULL_STOPS = (".", "。")
MAX_QUOTED = 10
MAX_QUOTED_CHARS = 64
_WHOLE_NUMBER = re.compile(r"\+?(-?[0-9]+)(\.0+)?")
_NUMBER = re.compile(r"-?[0-9]+(,[05]0?|(,[0-9]{3})+)|[0-9]+(/[0-9]+)+")
"""A half step with a decimal comma, thousands, a fraction or a date."""
_SEPARATORS = tuple(map(re.compile, (r"[,;|\n、\uff0c\uff1b\uff5c]", r"[/・\uff0f]| [+&] ")))
"""The second kind also occurs within labels, so it is tried last."""
_TYPOGRAPHY = str.maketrans("\u2018\u2019\u201c\u201d\u2010\u2013\u2014\u2212", "''\"\"----")


def fold_label(label: str) -> str:
    """`label` without what typing and saving change: case, width, spaces, invisible characters, the encoding of
    accents, a last full stop, and the `.0` of a whole number."""
    text = unicodedata.normalize("NFKC", label).translate(_TYPOGRAPHY)
    text = "".join(char for char in text if unicodedata.category(char) != "Cf")
    text = " ".join(text.split())
    if text.endswith(FULL_STOPS) and text[-2:-1].isalnum():
        text = text[:-1]
    if match := _WHOLE_NUMBER.fullmatch(text):
        return match[1]
    return text.casefold() if len(text) > 1 else text  # `a` and `A` may well be two classes


def find_alike(labels: Iterable[str]) -> list[list[str]]:
    """The groups of labels that a person may have meant as one. They may also differ in accents, hyphens, plural and
    leading zeros, which is too little evidence to merge them."""
    return [group for group in group_by(labels, _fold_loosely) if len(group) > 1]


def _fold_loosely(label: str) -> str:
    text = unicodedata.normalize("NFD", fold_label(label).casefold()).strip("'\"")
    return re.sub(r"[\u0300-\u036f]|(?<=[^\W\d])[ _-]+(?=\w)|^0+(?=\d)|(?<=[a-z]{3})s$|(?<=\d),00?$", "", text)


def group_by(labels: Iterable[str], key: Callable[[str], Hashable]) -> list[list[str]]:
    groups: dict[Hashable, list[str]] = {}
    for label in labels:
        groups.setdefault(key(label), []).append(label)
    return list(groups.values())


def split_label_sets(cells: Collection[str]) -> dict[str, list[str]]:
    """The labels in each of the distinct `cells`, if these are lists, or if some combine labels; else empty. A comma
    alone proves nothing, since `Food, drink` may be one label."""
    lists = {cell: parse_cell(cell) for cell in cells}
    lists = {cell: items for cell, items in lists.items() if isinstance(items, list)}
    if lists:
        if not all(isinstance(item, str | int) for items in lists.values() for item in items):
            return {}
        return {cell: [str(item).strip() for item in lists.get(cell, [cell])] for cell in cells}

    for separator in _SEPARATORS:
        parts = {cell: [part.strip() for part in separator.split(cell) if part.strip()] for cell in cells}
        combined = [cell for cell in cells if len(parts[cell]) > 1]
        if not all(map(_NUMBER.fullmatch, combined)) and _are_combinations(parts.values()):
            return parts
    return {}


def _are_combinations(cells: Iterable[list[str]]) -> bool:
    """Whether a label that begins one cell follows in another. The levels of a path like `hardware/printer` keep their
    places, except for one such as `other`, so a single label that moves needs more evidence."""
    folded = [[fold_label(part) for part in parts] for parts in cells if parts]
    singles = {parts[0] for parts in folded if len(parts) == 1}
    moving = {parts[0] for parts in folded} & {part for parts in folded for part in parts[1:]}
    return len(moving) > 1 or any(len(parts) > 1 and singles.issuperset(parts) for parts in folded)


def quote_labels(labels: Collection[str]) -> str:
    """The first of `labels`, for a message."""
    quoted = [f"`{show_label(label)}`" for label in list(labels)[:MAX_QUOTED]]
    more = f" and {len(labels) - MAX_QUOTED} more" if len(labels) > MAX_QUOTED else ""
    return ", ".join(quoted) + more


def show_label(label: str) -> str:
    """The start of `label`, with escapes for what a terminal would hide or obey."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in label[:MAX_QUOTED_CHARS])
