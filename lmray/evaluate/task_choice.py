"""Chooses the tasks that tell whether a model's completions are right, from the kind of reference answers."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from typing import Any

from lmray.components.tasks._labels import MAX_LABELS, find_label
from lmray.components.tasks._words import estimate_num_words
from lmray.components.tasks.json_match import unwrap_fence
from lmray.data.base import Example
from lmray.data.guessing.language import is_english
from lmray.data.tokenization.decisions import get_input
from lmray.evaluate.completions import sample_evenly
from lmray.models.default_models import MULTILINGUAL_EMBEDDER, SMALL_EMBEDDER

SAMPLE_SIZE = 1000
MAX_SHORT_WORDS = 8
MAX_LABEL_WORDS = 40
"""A longer answer is a paragraph, which may be right in other words even if the data repeats it."""
MIN_SHARE = 0.9
"""The share of the answers that must be JSON, short or repeated, for the data to count as such."""


def choose_tasks(examples: Sequence[Example]) -> list[Any]:
    """Entries of `evaluate.tasks`: for JSON, labels, short answers or else long ones. None if there is plain text."""
    sample = sample_evenly(examples, SAMPLE_SIZE)
    if any(example.text is not None for example in sample):
        return []
    answers = [example.completion.strip() for example in sample]
    if sum(map(_is_json, answers)) >= MIN_SHARE * len(answers):
        return ["json_match"]

    labels = _count_labels(examples)
    is_short = _are_within(answers, MAX_SHORT_WORDS)
    # Free text with one frequent answer, such as a refusal, also has few distinct answers.
    are_repeated = sum(count for count in labels.values() if count > 1) >= MIN_SHARE * len(examples)
    if labels and (is_short or (are_repeated and _are_within(answers, MAX_LABEL_WORDS))):
        return _choose_label_tasks(sorted(labels))
    return ["exact_match"] if is_short else ["rouge"]


def _choose_label_tasks(labels: list[str]) -> list[str | dict[str, object]]:
    # By default, only the validation set's labels are known: without `not spam` among them, it would count as `spam`.
    is_nested = any(find_label(label, [other for other in labels if other != label]) for label in labels)
    return [{"name": name, "labels": labels} if is_nested else name for name in ("accuracy", "macro_f1")]


def _count_labels(examples: Sequence[Example]) -> Counter[str]:
    """The number of rows of each distinct answer, if the answers are few and occur twice on average; else empty."""
    labels = Counter[str]()
    for example in examples:
        labels[example.text or example.completion.strip()] += 1
        if len(labels) > min(MAX_LABELS, len(examples) // 2):
            return Counter()
    return labels if len(labels) > 1 else Counter()


def _are_within(answers: Sequence[str], max_words: int) -> bool:
    return sum(estimate_num_words(answer) <= max_words for answer in answers) >= MIN_SHARE * len(answers)


def _is_json(answer: str) -> bool:
    try:
        return isinstance(json.loads(unwrap_fence(answer)), dict | list)
    except (ValueError, RecursionError):
        return False


def choose_embedder(examples: Sequence[Example]) -> str:
    """The small embedder that reads the inputs of the decisions `examples`."""
    return SMALL_EMBEDDER.source if is_english(sample_inputs(examples)) else MULTILINGUAL_EMBEDDER


def sample_inputs(examples: Sequence[Example]) -> list[str]:
    return [get_input(example) for example in sample_evenly(examples, SAMPLE_SIZE)]
