"""Confidence intervals for differences between targets, by a paired bootstrap over examples.

Efron & Tibshirani 1993, An Introduction to the Bootstrap, section 13.3 (percentile intervals); paired as in Koehn 2004,
Statistical Significance Tests for Machine Translation Evaluation. Each resample uses the same examples for all targets,
and each task recomputes its metrics from them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from lmray.components.tasks.base import ScoredExample, Task

NUM_RESAMPLES = 1000
CONFIDENCE_LEVEL = 0.95
TaskScores = Sequence[tuple[Task, Sequence[ScoredExample]]]
"""A target's tasks with their per-example scores; see `lmray.evaluate.evaluator.TargetResult`."""


@dataclass(frozen=True)
class MetricDelta:
    """A metric's difference from the reference, significant if its 95 % confidence interval excludes zero."""

    delta: float
    low: float
    high: float
    num_examples: int


def reference_label(labels: Sequence[str]) -> str:
    """The target that others are compared with: `base` if present, otherwise the first."""
    return "base" if "base" in labels else labels[0]


def compute_deltas(
    targets: Mapping[str, TaskScores], *, num_resamples: int = NUM_RESAMPLES, seed: int = 0
) -> dict[str, dict[str, MetricDelta]]:
    """`{label: {eval.NAME: MetricDelta}}` for every target but the reference. All targets must have the same tasks and
    examples. Deterministic for a given seed."""
    if len(targets) < 2:
        return {}
    reference = reference_label([*targets])
    others = [label for label in targets if label != reference]
    by_label: dict[str, dict[str, MetricDelta]] = {label: {} for label in others}
    for index, (task, scored) in enumerate(targets[reference]):
        scores = {label: target[index][1] for label, target in targets.items()}
        resampled = _resample(task, scores, np.random.default_rng(seed), num_resamples)
        observed = {label: task.aggregate(values) for label, values in scores.items()}
        for label in others:
            for name in observed[label].keys() & observed[reference].keys():
                if name.endswith("_stderr"):  # it is shown beside its metric
                    continue
                own = resampled[label][name]
                other = resampled[reference][name]
                differences = [own[draw] - other[draw] for draw in own.keys() & other.keys()]
                low, high = np.quantile(differences, [(1 - CONFIDENCE_LEVEL) / 2, (1 + CONFIDENCE_LEVEL) / 2])
                delta = observed[label][name] - observed[reference][name]
                by_label[label][f"eval.{name}"] = MetricDelta(float(delta), float(low), float(high), len(scored))
    return {label: dict(sorted(values.items())) for label, values in by_label.items()}


def deltas_json(targets: Mapping[str, TaskScores]) -> dict[str, dict[str, dict[str, Any]]]:
    """`compute_deltas` in the format of a result's `details`."""
    deltas = compute_deltas(targets)
    return {label: {name: asdict(delta) for name, delta in row.items()} for label, row in deltas.items()}


def wilson_interval(rate: float, count: int) -> tuple[float, float]:
    """95 % Wilson score interval of a proportion `rate` over `count` trials. For a mean of scores between 0 and 1,
    which have less variance, it is conservative."""
    z = 1.959963984540054
    middle = (rate + z * z / (2 * count)) / (1 + z * z / count)
    half = z / (1 + z * z / count) * math.sqrt(rate * (1 - rate) / count + z * z / (4 * count * count))
    return max(middle - half, 0.0), min(middle + half, 1.0)


def _resample(
    task: Task, scores: Mapping[str, Sequence[ScoredExample]], generator: np.random.Generator, num_resamples: int
) -> dict[str, dict[str, dict[int, float]]]:
    """Each target's metrics by resample. A resample lacks a metric if none of its examples has that score."""
    values: dict[str, dict[str, dict[int, float]]] = {label: {} for label in scores}
    (count,) = {len(scored) for scored in scores.values()}
    for draw in range(num_resamples):
        indices = generator.integers(0, count, count).tolist()
        for label, scored in scores.items():
            for name, value in task.aggregate([scored[index] for index in indices]).items():
                values[label].setdefault(name, {})[draw] = value
    return values
