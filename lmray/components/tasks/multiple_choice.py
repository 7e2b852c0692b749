"""Multiple choice by log-likelihood, without generation.

Brown et al. 2020, arXiv:2005.14165, section 2.4; the two scores are `acc` and `acc_norm` of Gao et al.,
lm-evaluation-harness. Differs from the harness in: the prompt uses the model's chat template, and lengths are
normalized in UTF-8 bytes, which mean the same in every script.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeGuard

from lmray.components.tasks.base import Task
from lmray.data.base import Example
from lmray.errors import DataError


class MultipleChoice(Task):
    """`eval.multiple_choice`: by log-likelihood; `eval.multiple_choice_norm`: by log-likelihood per byte."""

    column: str = "choices"
    """Column with the choices: a list of strings, or `{text: [...], label: [...]}` as in ARC. The reference answer must
    be one of the texts or labels."""

    needs = "choices"
    has_exact_answers = True
    metrics = ("multiple_choice", "multiple_choice_norm")

    def choices(self, example: Example) -> tuple[str, ...]:
        return self._texts_and_labels(example)[0]

    def score_choices(self, example: Example, log_likelihoods: Sequence[float]) -> dict[str, float]:
        texts, labels = self._texts_and_labels(example)
        correct = (texts if example.completion in texts else labels).index(example.completion)
        per_byte = [value / len(text.encode()) for value, text in zip(log_likelihoods, texts, strict=True)]
        return {
            "multiple_choice": float(argmax(log_likelihoods) == correct),
            "multiple_choice_norm": float(argmax(per_byte) == correct),
        }

    def _texts_and_labels(self, example: Example) -> tuple[tuple[str, ...], tuple[str, ...]]:
        where = f"{example.where}: column `{self.column}`"
        if self.column not in example.columns:
            raise DataError(where, "is missing", allowed=", ".join(example.columns) or "no columns here")
        value = example.columns[self.column]
        texts, labels = (value.get("text"), value.get("label", [])) if isinstance(value, dict) else (value, [])
        if not _are_texts(texts) or len(texts) < 2 or len(set(texts)) < len(texts):
            raise DataError(where, f"holds {str(value)[:60]}", allowed="a list of two or more different texts")
        if labels and not (_are_texts(labels) and len(labels) == len(texts)):
            raise DataError(where, f"{len(texts)} texts with labels {str(labels)[:60]}", allowed="one label per text")
        if example.completion not in texts and example.completion not in labels:
            allowed = ", ".join([*texts, *labels])
            raise DataError(where, f"the reference answer `{example.completion}` is not a choice", allowed=allowed)
        return tuple(texts), tuple(labels)


def argmax(values: Sequence[float]) -> int:
    """Index of the first maximum."""
    return max(range(len(values)), key=lambda index: values[index])


def _are_texts(value: object) -> TypeGuard[Sequence[str]]:
    return isinstance(value, list | tuple) and all(isinstance(item, str) and item for item in value)
