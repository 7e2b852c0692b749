"""What a cell or a field of a row holds."""

from __future__ import annotations

import json
from typing import Any

from lmray.data.limits import check_depth
from lmray.errors import DataError


def parse_list(value: Any, where: str) -> Any:
    """JSON text of a list or an object as what it says; anything else as it is."""
    if not isinstance(value, str) or value.lstrip()[:1] not in ("[", "{"):
        return value
    try:
        found = json.loads(value)
    except (ValueError, RecursionError) as error:
        raise DataError(where, f"malformed JSON: {error}", hint="write the list as JSON") from None
    check_depth(found, where)
    return found


def kind(value: Any) -> str:
    """What `value` is, for a message: `nothing`, `an empty list`, `a str`."""
    if value is None:
        return "nothing"
    empty = not value and value != 0
    return f"an empty {type(value).__name__}" if empty else f"a {type(value).__name__}"


def truth(value: Any) -> bool | None:
    """A truth value, or how CSV writes one; None where `value` is neither."""
    return value if isinstance(value, bool) else {"true": True, "false": False}.get(str(value).lower())


def drop_nulls(value: Any) -> Any:
    """`value` without the keys of its objects that hold null."""
    if isinstance(value, list):
        return [drop_nulls(item) for item in value]
    if isinstance(value, dict):
        return {key: drop_nulls(item) for key, item in value.items() if item is not None}
    return value
