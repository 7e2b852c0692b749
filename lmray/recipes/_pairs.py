"""Question-answer pairs in a teacher's completion: as labeled lines, or as JSON."""

from __future__ import annotations

import json
import re
from typing import Any

from lmray.recipes.base import Candidate, Turns

_LABEL = re.compile(
    r"^[ \t#*>-]*(?:\d+[.)] *)?\**(?:(question|q)|answer|a)(?: ?\d+)?\**[:：](?:\*\*)?", re.IGNORECASE | re.MULTILINE
)
_FENCE = re.compile(r"```(?:json)?\s*(.*?)\s*```", re.DOTALL)


def format_pair(question: str, answer: str) -> str:
    return f"Question: {question}\nAnswer: {answer}"


def parse_pairs(text: str, *, prefix: Turns = ()) -> list[Candidate]:
    """A candidate for each pair in `text`, after the turns `prefix`; a dropped one for each half of a pair."""
    body = match[1] if (match := _FENCE.fullmatch(text)) else text
    pairs = _parse_json(body) if body.startswith(("{", "[")) else _parse_labels(body)
    return [
        Candidate((*prefix, {"role": "user", "content": question}, {"role": "assistant", "content": answer}))
        if question.strip(". ") and answer.strip(". ")  # a teacher may repeat the dots of the form
        else Candidate(reason="unparsable", detail=text)
        for question, answer in pairs
    ]


def _parse_labels(text: str) -> list[tuple[str, str]]:
    pairs, labels = list[tuple[str, str]](), list(_LABEL.finditer(text))
    ends = [*(label.start() for label in labels[1:]), len(text)]
    for label, end in zip(labels, ends, strict=False):
        content = text[label.end() : end].strip()
        if label[1]:
            pairs.append((content, ""))
        elif pairs and not pairs[-1][1]:
            pairs[-1] = (pairs[-1][0], content)
        elif content:  # a second answer: the first may be an option `A:` of the question
            pairs[-1:] = [("", content)]
    return pairs


def _parse_json(text: str) -> list[tuple[str, str]]:
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return []
    items = value if isinstance(value, list) else [value]
    return [(_get_text(item, "question"), _get_text(item, "answer")) for item in items]


def _get_text(item: Any, key: str) -> str:
    value = item.get(key) if isinstance(item, dict) else None
    return value.strip().encode("utf-8", "replace").decode() if isinstance(value, str) else ""
