"""Macro-averaged F1 for classification with imbalanced classes, as PubMedQA reports it.

Jin et al. 2019, arXiv:1909.06146, section 5. A completion without a label is a false negative of the reference label
and no false positive of another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from lmray.components.tasks._labels import LabelTask
from lmray.components.tasks.base import ScoredExample
from lmray.data.base import Example


class MacroF1(LabelTask):
    """`eval.macro_f1`, over the labels that are expected or predicted. Per example: whether its label is correct."""

    def score(self, example: Example, completion: str) -> dict[str, float]:
        return {"macro_f1": float(self.extract_label(completion) == example.completion.strip())}

    def statistics(self, example: Example, completion: str) -> tuple[float, ...]:
        """Indices in `labels` of the reference and of the prediction (-1 if there is none)."""
        predicted = self.extract_label(completion)
        return self.labels.index(example.completion.strip()), -1 if predicted is None else self.labels.index(predicted)

    def aggregate(self, scored: Sequence[ScoredExample]) -> dict[str, float]:
        return {"macro_f1": compute_macro_f1(scored)}


def compute_macro_f1(scored: Sequence[ScoredExample]) -> float:
    """From statistics that begin with the indices of the reference and of the prediction."""
    # Equals scikit-learn's f1_score (see the test), whose input checks are too slow for a thousand resamples.
    expected = Counter(item.statistics[0] for item in scored)
    predicted = Counter(item.statistics[1] for item in scored)
    hits = Counter(item.statistics[0] for item in scored if item.statistics[0] == item.statistics[1])
    seen = (expected.keys() | predicted.keys()) - {-1}
    return sum(2 * hits[label] / (expected[label] + predicted[label]) for label in seen) / len(seen)
