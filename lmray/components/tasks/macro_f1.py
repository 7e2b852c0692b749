"""Macro-averaged F1 for classification with imbalanced classes, as PubMedQA reports it.

Jin et al. 2019, arXiv:1909.06146, section 5. A completion without a label is a false negative of the reference label
and no false positive of another.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lmray.components.tasks._labels import LabelTask
from lmray.components.tasks.base import AddUp, ScoredExample
from lmray.data.base import Example


class MacroF1(LabelTask):
    """`eval.macro_f1`, over the labels that are expected or predicted. Per example: whether its label is correct."""

    def score(self, example: Example, completion: str) -> dict[str, float]:
        return {"macro_f1": float(self.extract_label(completion) == example.completion.strip())}

    def statistics(self, example: Example, completion: str) -> tuple[float, ...]:
        """Indices in `labels` of the reference and of the prediction (-1 if there is none)."""
        predicted = self.extract_label(completion)
        return self.labels.index(example.completion.strip()), -1 if predicted is None else self.labels.index(predicted)

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        return {"macro_f1": compute_macro_f1(scored, add_up)}


def compute_macro_f1(scored: Sequence[ScoredExample], add_up: AddUp) -> Any:
    hits, mistakes = count_by_label(scored, add_up)
    return (2 * hits / (2 * hits + mistakes).clip(1)).sum(-1) / (hits + mistakes > 0).sum(-1)


def count_by_label(scored: Sequence[ScoredExample], add_up: AddUp) -> tuple[Any, Any]:
    """Each label's true positives, and its false positives and negatives together. The examples' statistics begin with
    the indices of the reference and of the prediction."""
    import numpy as np

    expected, predicted = np.array([item.statistics[:2] for item in scored], dtype=int).T
    is_wrong = expected != predicted
    num_labels = max(expected.max(), predicted.max()) + 1
    false_positives = add_up(is_wrong & (predicted >= 0), predicted.clip(0), num_labels)
    return add_up(~is_wrong, expected, num_labels), add_up(is_wrong, expected, num_labels) + false_positives
