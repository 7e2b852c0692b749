"""JSON and function call matching: a completion is correct if every value is an accepted one.

An example may list accepted values in the format of the Berkeley Function Calling Leaderboard: `{"name": NAME,
"arguments": {PARAMETER: [VALUE, ...]}}`. Any listed value is correct; `""` or an empty list makes the parameter
optional. As on the leaderboard, strings are then compared ignoring case, spaces, `,./-_*^` and the kind of quotes.
Otherwise the reference is the only accepted value, and strings are compared ignoring only case and extra spaces.
Numbers are compared by value. Differs from the leaderboard in: an integer is accepted for a float.
"""

from __future__ import annotations

import json
import re
from typing import Any

from lmray.components.tasks._words import normalize_text
from lmray.components.tasks.base import Task
from lmray.data.base import Example

_CALL = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)


class JsonMatch(Task):
    """`eval.json_match`: the whole value is correct; `eval.json_name_match`: JSON that names the right function."""

    needs = "answers"
    has_exact_answers = True
    metrics = ("json_match", "json_name_match")

    def score(self, example: Example, completion: str) -> dict[str, float]:
        actual = _parse_json(completion)
        if example.accepted is None:
            return {"json_match": float(actual is not None and _equal(actual, _parse_json(example.completion)))}
        name_matches = isinstance(actual, dict) and actual.get("name") == example.accepted["name"]
        is_correct = name_matches and _accepts(example.accepted["arguments"], actual.get("arguments"))
        return {"json_match": float(is_correct), "json_name_match": float(name_matches)}


def _parse_json(completion: str) -> Any:
    """The JSON value of `completion`, or its tool calls: one as an object, several as an array."""
    calls = _CALL.findall(completion)
    if not calls:
        text = completion
    elif len(calls) == 1:
        text = calls[0]
    else:
        text = f"[{','.join(calls)}]"
    try:
        return json.loads(text.strip())
    except (ValueError, RecursionError):  # the latter for thousands of brackets
        return None


def _accepts(accepted: dict[str, list[Any]], actual: object) -> bool:
    if not isinstance(actual, dict) or not actual.keys() <= accepted.keys():
        return False
    return all(
        any(_value_accepted(value, actual[key]) for value in values) if key in actual else "" in values or not values
        for key, values in accepted.items()
    )


def _value_accepted(value: object, actual: Any) -> bool:
    """Objects nested in an accepted value also map their keys to lists of accepted values."""
    if isinstance(value, dict):
        return _accepts(value, actual)
    if isinstance(value, list):
        same_length = isinstance(actual, list) and len(actual) == len(value)
        return same_length and all(_value_accepted(*pair) for pair in zip(value, actual, strict=True))
    if isinstance(value, str) and isinstance(actual, str):
        return _standardize(value) == _standardize(actual)
    return _equal(value, actual)


def _equal(first: object, second: object) -> bool:
    if isinstance(first, str) and isinstance(second, str):
        return normalize_text(first).lower() == normalize_text(second).lower()
    if isinstance(first, bool) or isinstance(second, bool):
        return first is second
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(_equal(first[key], second[key]) for key in first)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(_equal(*pair) for pair in zip(first, second, strict=True))
    return first == second


def _standardize(text: str) -> str:
    return re.sub(r"[ ,./\-_*^]", "", text).lower().replace("'", '"')
