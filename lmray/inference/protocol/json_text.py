"""Strict parsing of untrusted JSON, and incremental serialization that does not block other threads."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NoReturn

MAX_DEPTH = 100
"""Maximum nesting of JSON strings inside a request, which chat templates traverse recursively."""
_CHUNK = 256
"""List items serialized per call."""


def parse_strict_json(text: str, *, max_depth: int | None = None) -> Any:
    """Parse JSON strictly. Raises ValueError also for what `json` accepts although it is invalid or ambiguous: NaN,
    infinities, overflowing numbers, lone surrogates and duplicate keys."""
    hooks: Any = {"object_pairs_hook": _parse_object, "parse_constant": _reject_constant, "parse_float": _parse_float}
    try:
        value = json.loads(text, **hooks)
        json.dumps(value, ensure_ascii=False).encode()  # fails on lone surrogates, as tokenizers would
    except RecursionError:
        raise ValueError("lists and objects are nested beyond the recursion limit") from None
    if max_depth is not None and _is_deeper(value, max_depth):
        raise ValueError(f"more than {max_depth} levels of nested lists and objects")
    return value


def map_json_values(value: object, change: Callable[[str], str]) -> Any:
    """Apply `change` to every string and number in a JSON value, but not to keys. A changed number becomes a string."""
    if isinstance(value, dict):
        return {name: map_json_values(item, change) for name, item in value.items()}
    if isinstance(value, list):
        return [map_json_values(item, change) for item in value]
    if isinstance(value, bool) or value is None:
        return value
    text = value if isinstance(value, str) else json.dumps(value)
    return value if (new := change(text)) == text else new


def iter_json_parts(value: object) -> Iterator[str]:
    """Serialize `value` in small parts, so that other threads can take the GIL in between."""
    if isinstance(value, dict):
        for index, (name, item) in enumerate(value.items()):
            yield ("," if index else "{") + json.dumps(name, ensure_ascii=False) + ":"
            yield from iter_json_parts(item)
        yield "}" if value else "{}"
    elif isinstance(value, list) and any(isinstance(item, dict | list) for item in value[:2]) and len(value) <= _CHUNK:
        for index, item in enumerate(value):
            yield "," if index else "["
            yield from iter_json_parts(item)
        yield "]"
    elif isinstance(value, list):
        yield "["
        for index in range(0, len(value), _CHUNK):
            yield ("," if index else "") + format_json(value[index : index + _CHUNK])[1:-1]
        yield "]"
    else:
        yield format_json(value)


def format_json(value: object) -> str:
    """The text of `iter_json_parts` in one piece, which takes far less work."""
    return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def _is_deeper(value: object, depth: int) -> bool:
    level = [value]
    for _ in range(depth):
        level = [inner for item in level if isinstance(item, dict | list) for inner in _items(item)]
        if not level:
            return False
    return any(isinstance(item, dict | list) for item in level)


def _items(item: dict[str, Any] | list[Any]) -> Iterable[object]:
    return item.values() if isinstance(item, dict) else item


def _parse_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    parsed: dict[str, Any] = {}
    for name, value in pairs:
        if name in parsed:
            raise ValueError(f"`{name[:100]}` is given twice")
        parsed[name] = value
    return parsed


def _parse_float(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        raise ValueError("a number is out of range")
    return value


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not a number")
