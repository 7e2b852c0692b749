"""Chooses the tasks that tell whether a model's completions are right, from the kind of reference answers."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import permutations
from typing import Any

from lmray.components.tasks._labels import MAX_LABELS
from lmray.components.tasks._words import split_words
from lmray.data.base import Example
from lmray.evaluate.completions import sample_evenly

SAMPLE_SIZE = 1000
MAX_SHORT_WORDS = 8
MIN_SHARE = 0.9
"""The share of the answers that must be JSON, or short, for the data to count as such."""


def choose_tasks(examples: Sequence[Example]) -> list[Any]:
    """Entries of `evaluate.tasks`: for JSON, labels, short answers or else long ones. None if there is plain text."""
    sample = sample_evenly(examples, SAMPLE_SIZE)
    if any(example.text is not None for example in sample):
        return []
    answers = [example.completion.strip() for example in sample]
    if sum(map(_is_json, answers)) >= MIN_SHARE * len(answers):
        return ["json_match"]
    if sum(len(split_words(answer)) <= MAX_SHORT_WORDS for answer in answers) < MIN_SHARE * len(answers):
        return ["rouge"]
    if not (labels := _find_labels(examples)):
        return ["exact_match"]
    # By default, only the validation set's labels are known: without `not spam` among them, it would count as `spam`.
    words = [f" {' '.join(split_words(label, keep_symbols=True))} " for label in labels]
    is_nested = any(inner in outer for inner, outer in permutations(words, 2))
    return [{"name": name, "labels": labels} if is_nested else name for name in ("accuracy", "macro_f1")]


def has_labels_or_json(examples: Sequence[Example]) -> bool:
    """Whether the reference answers are labels or JSON, rather than free text of any length."""
    return choose_tasks(examples) not in ([], ["rouge"], ["exact_match"])


def _find_labels(examples: Sequence[Example]) -> list[str]:
    """The distinct answers if they are few, and occur twice on average; else none."""
    labels: set[str] = set()
    for example in examples:
        labels.add(example.text or example.completion.strip())
        if len(labels) > min(MAX_LABELS, len(examples) // 2):
            return []
    return sorted(labels) if len(labels) > 1 else []


def _is_json(answer: str) -> bool:
    try:
        return isinstance(json.loads(answer), dict | list)
    except (ValueError, RecursionError):
        return False
