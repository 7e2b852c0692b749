"""Finds a column of a row, or a field nested in one, such as `answers.text.0`."""

from __future__ import annotations

import json
import re
import warnings
from ast import literal_eval
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

_MISSING = object()
_INDEX = re.compile(r"-?[0-9]{1,9}")
_PYTHON_LITERAL = re.compile(r"""[\[{]+['"]""")
_NUMPY_GAP = re.compile(r"""['"]\s+['"]""")


def parse_cell(cell: object) -> Any:
    """The list or object that a text holds, as JSON or as pandas writes it. Any other cell is returned unchanged."""
    if not isinstance(cell, str) or cell.lstrip()[:1] not in ("[", "{"):
        return cell
    with suppress(ValueError, RecursionError):
        return json.loads(cell)

    # numpy writes no commas between strings, which Python would join into one.
    if _PYTHON_LITERAL.match(cell) and not _NUMPY_GAP.search(cell):
        errors = (ValueError, SyntaxError, TypeError, MemoryError, RecursionError)
        with suppress(*errors), warnings.catch_warnings(action="ignore"):
            return json.loads(json.dumps(literal_eval(cell)))
    return cell


def get_field(columns: Mapping[str, Any], name: str) -> Any:
    """The column or nested field `name`; None if it is missing."""
    value = _find(columns, name)
    return None if value is _MISSING else value


def has_field(columns: Mapping[str, Any], name: str) -> bool:
    return _find(columns, name) is not _MISSING


def list_parents(name: str) -> list[str]:
    """`a.b.c` -> `a.b`, `a`."""
    return [name[:end] for end in reversed(range(len(name))) if name[end] == "."]


def list_neighbors(columns: Mapping[str, Any], name: str) -> list[str]:
    """The names that exist where the missing field `name` was looked for."""
    for parent in list_parents(name):
        value = parse_cell(get_field(columns, parent))
        if isinstance(value, dict) and value:
            return [f"{parent}.{key}" for key in value]
        if isinstance(value, list) and value:
            return [f"{parent}.0", f"{parent}.-1"]
    return list(columns)


def _find(value: object, name: str) -> Any:
    """Keys may have dots themselves, so the longest one that fits is taken."""
    if isinstance(value, Mapping):
        if name in value:
            return value[name]
        for key in list_parents(name):
            if key in value:
                return _find(parse_cell(value[key]), name[len(key) + 1 :])
    elif isinstance(value, list):
        index, _, rest = name.partition(".")
        if _INDEX.fullmatch(index) and -len(value) <= int(index) < len(value):
            item = value[int(index)]
            return _find(parse_cell(item), rest) if rest else item
    return _MISSING
