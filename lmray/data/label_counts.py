"""Counts the labels of examples, for plans and scores."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from lmray.data.base import Example
from lmray.data.cells.spellings import quote_labels
from lmray.data.question import MAX_CHOICES


def count_labels(examples: Sequence[Example]) -> Counter[str]:
    """The examples with each label: the decisions if there are any, else all completions. Empty if those are too
    diverse to be labels."""
    decisions = Counter[str]()
    completions = Counter[str]()
    for example in examples:
        if example.question is not None:
            decisions[example.completion] += 1
        elif example.messages and len(completions) <= MAX_CHOICES:
            completions[example.completion.strip()] += 1
    if decisions or len(completions) > MAX_CHOICES:
        return decisions
    return completions


def describe_unmet(labels: Iterable[str], references: Sequence[str]) -> str | None:
    """Names the `labels` that are none of the scored rows' `references`, if there are such."""
    unmet = sorted(set(labels).difference(references))
    if not unmet:
        return None
    return (
        f"none of the {len(references)} scored rows has the label {quote_labels(unmet)}, which the scores do not cover"
    )
