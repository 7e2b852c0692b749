"""Helpers for the values of cells and fields."""

from __future__ import annotations

import json
from typing import Any

from lmray.data.limits import check_depth
from lmray.errors import DataError

ERROR_VALUES = frozenset(("#N/A", "#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!", "#NULL!", "#SPILL!", "#CALC!"))
"""What a spreadsheet saves for a formula that failed."""


def parse_list(value: object, where: str) -> Any:
    """Parses a JSON list or object from a string; any other value is returned unchanged."""
    if not isinstance(value, str) or value.lstrip()[:1] not in ("[", "{"):
        return value
    try:
        parsed = json.loads(value)
    except (ValueError, RecursionError) as error:
        raise DataError(where, f"malformed JSON: {error}", hint="write the list as JSON") from None
    check_depth(parsed, where)
    return parsed


def describe_type(value: object) -> str:
    """The type of `value` for messages: `nothing`, `an empty list`, `a str`."""
    if value is None:
        return "nothing"
    empty = not value and value != 0
    return f"an empty {type(value).__name__}" if empty else f"a {type(value).__name__}"


def parse_bool(value: object) -> bool | None:
    """Parses a boolean or its CSV spelling; None for anything else."""
    return value if isinstance(value, bool) else {"true": True, "false": False}.get(str(value).lower())


def drop_nulls(value: object) -> Any:
    """Recursively removes keys whose value is null."""
    if isinstance(value, list):
        return [drop_nulls(item) for item in value]
    if isinstance(value, dict):
        return {key: drop_nulls(item) for key, item in value.items() if item is not None}
    return value
