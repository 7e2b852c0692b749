"""Confidence intervals of scores, and of differences between targets, by a paired bootstrap over examples.

Efron & Tibshirani 1993, An Introduction to the Bootstrap, section 13.3 (percentile intervals); paired as in Koehn 2004,
Statistical Significance Tests for Machine Translation Evaluation. Each resample uses the same examples for all targets,
and each task recomputes its metrics from them.

A bootstrap knows only the rows that it has seen: 20 right answers of 20 would get an interval of no width. So a rate
gets Wilson's interval, and the intervals of other scores have room for a kind of row that the sample has missed. For
rows that all agree, this gives the score intervals of Wilson 1927 and, for a difference, of Tango 1998.

Shapes: R resamples, N examples.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from lmray.components.tasks.base import ScoredExample, Task
from lmray.store.metrics.names import get_metric

NUM_RESAMPLES = 1000
CONFIDENCE_LEVEL = 0.95
TaskScores = Sequence[tuple[Task, Sequence[ScoredExample]]]
"""A target's tasks with their per-example scores; see `lmray.evaluate.evaluator.TargetResult`."""
TAILS = ((1 - CONFIDENCE_LEVEL) / 2, (1 + CONFIDENCE_LEVEL) / 2)
JUDGED_RATES = ("eval.judge_score", "eval.judge_win_rate")
"""Graded scores that get Wilson's interval all the same, as they do in the judge's report."""


@dataclass(frozen=True)
class MetricDelta:
    """A metric's difference from the reference, significant if its 95 % confidence interval excludes zero."""

    delta: float
    low: float
    high: float
    num_examples: int


@dataclass(frozen=True)
class ScoreInterval:
    """The 95 % confidence interval of a metric's own value."""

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
    deltas, _ = _bootstrap(targets, num_resamples, seed)
    return deltas


def deltas_json(targets: Mapping[str, TaskScores]) -> dict[str, dict[str, dict[str, Any]]]:
    """`compute_deltas` in the format of a result's `details`."""
    return _to_json(compute_deltas(targets))


def summarize_uncertainty(targets: Mapping[str, TaskScores]) -> dict[str, dict[str, dict[str, dict[str, Any]]]]:
    """The entries `deltas` and `intervals` of a result's `details`, by label and metric, from one bootstrap."""
    if not targets:
        return {"deltas": {}, "intervals": {}}
    deltas, intervals = _bootstrap(targets, NUM_RESAMPLES, seed=0)
    return {"deltas": _to_json(deltas), "intervals": _to_json(intervals)}


def _to_json(by_label: Mapping[str, Mapping[str, MetricDelta | ScoreInterval]]) -> dict[str, dict[str, dict[str, Any]]]:
    return {label: {name: asdict(row[name]) for name in row} for label, row in by_label.items()}


def _bootstrap(
    targets: Mapping[str, TaskScores], num_resamples: int, seed: int
) -> tuple[dict[str, dict[str, MetricDelta]], dict[str, dict[str, ScoreInterval]]]:
    """The differences from the reference, and each target's own intervals; both by label and metric."""
    reference = reference_label([*targets])
    deltas: dict[str, dict[str, MetricDelta]] = {label: {} for label in targets if label != reference}
    intervals: dict[str, dict[str, ScoreInterval]] = {label: {} for label in targets}
    for index, (task, scored) in enumerate(targets[reference]):
        if not scored:
            continue
        scores = {label: target[index][1] for label, target in targets.items()}
        resampled = _resample(task, scores, np.random.default_rng(seed), num_resamples)
        observed = {label: task.aggregate(values) for label, values in scores.items()}

        for label, values in observed.items():
            for name, value in values.items():
                if name.endswith("_stderr"):  # it is shown beside its metric
                    continue
                metric = f"eval.{name}"
                own = resampled[label][name]
                num_scored = _count_scored(task, scores[label], name)
                interval = estimate_interval(metric, value, np.array([*own.values()]), num_scored)
                if interval is not None:
                    intervals[label][metric] = interval

                if label != reference and name in observed[reference]:
                    other = resampled[reference][name]
                    differences_R = np.array([own[draw] - other[draw] for draw in own.keys() & other.keys()])
                    delta = float(value - observed[reference][name])
                    low, high = np.quantile(differences_R, TAILS)
                    fewest = min(num_scored, _count_scored(task, scored, name))
                    low, high = widen_difference(metric, delta, (float(low), float(high)), differences_R, fewest)
                    deltas[label][metric] = MetricDelta(delta, low, high, fewest)
    return {label: dict(sorted(row.items())) for label, row in deltas.items()}, intervals


def _count_scored(task: Task, scored: Sequence[ScoredExample], name: str) -> int:
    """The number of rows that the metric `name` rests on. Some tasks leave out a row without that score, such as a
    failed episode or a verdict that cannot be parsed; others count it as 0."""
    with_score = [example for example in scored if name in example.scores]
    if 0 < len(with_score) < len(scored) and task.aggregate(with_score).get(name) == task.aggregate(scored)[name]:
        return len(with_score)
    return len(scored)


def estimate_interval(metric: str, value: float, draws_R: np.ndarray, num_examples: int) -> ScoreInterval | None:
    """The interval of `metric`, whose `value` on `num_examples` rows has the bootstrap resamples `draws_R`. None if the
    rows say nothing about its spread, as for a single loss."""
    draws_R = draws_R[np.isfinite(draws_R)]
    if not len(draws_R) or not math.isfinite(value):
        return None

    low, high = (float(bound) for bound in np.quantile(draws_R, TAILS))
    if _is_score(metric) and draws_R.min() >= 0 and draws_R.max() <= 1 and 0 <= value <= 1:
        if metric in JUDGED_RATES or _counts_rows(draws_R, num_examples):
            low, high = wilson_interval(value, num_examples)
        else:  # the missed rows may all score 0, or all 1
            missed = _bound_missed_share(num_examples)
            low = min(low, value * (1 - missed))
            high = max(high, value * (1 - missed) + missed)

    if math.isclose(low, high):
        return None
    return ScoreInterval(min(low, value), max(high, value), num_examples)


def estimate_interval_from_sums(metric: str, value: float, values_N2: np.ndarray) -> ScoreInterval | None:
    """`estimate_interval` for a ratio of totals, from each example's sum and count. None also if `value` is not their
    ratio, as when they are of another step."""
    total, weight = values_N2.sum(0)
    if not math.isclose(total / max(weight, 1), value, rel_tol=1e-3, abs_tol=1e-6):
        return None

    count = len(values_N2)
    generator = np.random.default_rng(0)
    sums_R2 = np.stack([values_N2[generator.integers(0, count, count)].sum(0) for _ in range(NUM_RESAMPLES)])
    return estimate_interval(metric, value, sums_R2[:, 0] / sums_R2[:, 1].clip(1), count)


def widen_difference(
    metric: str, delta: float, interval: tuple[float, float], differences_R: np.ndarray, num_examples: int
) -> tuple[float, float]:
    """Gives the bootstrap `interval` of the difference `delta` in a score room for the rows that the sample has missed.
    A loss differs from row to row, so its interval stays as it is.

    Args:
        differences_R: The difference on each resample.
    """
    if not _is_score(metric):
        return interval

    # A missed row may go the other way: by a whole point if answers are right or wrong, or if no row has shown a
    # difference. Otherwise it goes as far as the average row, so a steady gain in a graded score stays significant.
    differences_R = differences_R[np.isfinite(differences_R)]
    swing = abs(delta)
    is_steady_gain = delta != 0 and np.allclose(differences_R, delta)
    if _counts_rows(differences_R, num_examples) and not is_steady_gain:
        swing = max(swing, 1.0)

    missed = _bound_missed_share(num_examples)
    seen = delta * (1 - missed)
    return min(interval[0], seen - missed * swing), max(interval[1], seen + missed * swing)


def _is_score(metric: str) -> bool:
    """Whether rows can agree exactly in `metric`, as in an accuracy, a reward or a plug-in's score, unlike a loss."""
    if metric.endswith("_chance"):  # it follows from the rows, not from the model
        return False
    description = get_metric(metric)
    return description.unit == "fraction" or (description.unit == "" and not metric.endswith("perplexity"))


def _counts_rows(draws_R: np.ndarray, num_examples: int) -> bool:
    """Whether each resample is a whole number of rows, as it is if every row is either right or wrong."""
    totals_R = draws_R * num_examples
    return np.allclose(totals_R, totals_R.round(), rtol=0, atol=1e-6)


def _bound_missed_share(num_examples: int) -> float:
    """The largest share that a kind of row may have if a sample of `num_examples` has no such row: 16 % for 20."""
    return wilson_interval(0.0, num_examples)[1]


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
