"""Classification by the probabilities of a question's choices, as `/v1/decisions` gives them.

Guo et al. 2017, "On Calibration of Modern Neural Networks", arXiv:1706.04599: the expected calibration error is their
equation 3. Differs from the paper in: 10 bins instead of 15, as validation sets are smaller.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Self

from lmray.components.tasks._labels import read_asked_label
from lmray.components.tasks.base import AddUp, ScoredExample, Task, add_up_once
from lmray.components.tasks.macro_f1 import compute_macro_f1
from lmray.components.tasks.multiple_choice import argmax
from lmray.data.base import Example
from lmray.errors import DataError

if TYPE_CHECKING:
    import numpy as np

NUM_BINS = 10


class Decision(Task):
    """`eval.accuracy`, `eval.macro_f1`, `eval.calibration_error` and `eval.log_loss` on rows of the mapping `decision`.
    After training, it also fits the temperature that goes with the artifact."""

    needs = "decisions"
    has_exact_answers = True
    metrics = ("accuracy", "macro_f1", "calibration_error", "log_loss")
    answer_flags = ("no_label",)

    def for_examples(self, examples: Sequence[Example]) -> Self:
        for example in examples:
            if example.question is None:
                hint = (
                    "read it with the mapping `decision`, as `lmray new train` does; `accuracy` scores generated labels"
                )
                raise DataError(example.where, "has no question for the task `decision`", hint=hint)
        return self

    def can_read(self, example: Example, completion: str) -> bool:
        """For a model that gives no probabilities, and replies with text."""
        assert example.question is not None
        return read_asked_label(completion, example.question.labels) is not None

    def score_logprobs(self, example: Example, logprobs: Sequence[float], labels: Sequence[str] = ()) -> ScoredExample:
        """`logprobs` are those of `labels`, by default the question's. The statistics are the indices of the right and
        the predicted choice, the probability of the predicted one, and the log loss."""
        assert example.question is not None
        labels = labels or example.question.labels
        expected = labels.index(example.completion)
        predicted = argmax(logprobs)
        statistics = (expected, predicted, math.exp(logprobs[predicted]), -logprobs[expected])
        return ScoredExample(
            labels[expected], labels[predicted], {"accuracy": float(predicted == expected)}, statistics
        )

    def score_label(self, example: Example, label: str | None) -> ScoredExample:
        """For a model that gives no probabilities, whose reply names `label`, or none. The statistics are only the
        two indices."""
        assert example.question is not None
        labels = example.question.labels
        statistics = (labels.index(example.completion), -1 if label is None else labels.index(label))
        return ScoredExample(
            example.completion, label or "", {"accuracy": float(label == example.completion)}, statistics
        )

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        accuracy = add_up([item.scores["accuracy"] for item in scored]) / len(scored)
        metrics = {"accuracy": accuracy, "macro_f1": compute_macro_f1(scored, add_up)}
        has_probabilities = len(scored[0].statistics) > 2
        if not has_probabilities:
            return metrics

        decisions = [(item.statistics[2], item.scores["accuracy"]) for item in scored]
        return metrics | {
            "calibration_error": compute_calibration_error(decisions, add_up),
            "log_loss": add_up([item.statistics[3] for item in scored]) / len(scored),
        }


def compute_calibration_error(decisions: Sequence[tuple[float, float]], add_up: AddUp = add_up_once) -> Any:
    """The expected calibration error. Each decision is its confidence, and 1 if it is right or else 0."""
    import numpy as np

    confidences, is_right = np.array(decisions, dtype=float).T
    overconfidence_by_bin = add_up(confidences - is_right, assign_bins(confidences), NUM_BINS)
    return abs(overconfidence_by_bin).sum(-1) / len(confidences)


def assign_bins(confidences: np.ndarray) -> np.ndarray:
    return (confidences * NUM_BINS).astype(int).clip(max=NUM_BINS - 1)
