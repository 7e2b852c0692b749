"""Confidence intervals of scores, and of differences between targets, by a paired bootstrap over examples.

Efron & Tibshirani 1993, An Introduction to the Bootstrap, chapters 13 and 14; paired as in Koehn 2004, Statistical
Significance Tests for Machine Translation Evaluation. Percentiles are moved outward for few rows (Hesterberg 2015,
arXiv:1411.5279) and toward the longer tail. Differs from BCa in: no correction moves a percentile inward.

A bootstrap knows only the rows that it has seen: 20 right answers of 20 would get an interval of no width. So a rate
gets Wilson's interval, and the intervals of other scores have room for a kind of row that the sample has missed. For
rows that all agree, this gives the score intervals of Wilson 1927 and, for a difference, of Tango 1998. Macro F1 has
that room in each label.

Shapes: R resamples, N examples, B blocks of examples, L labels.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache
from typing import Any

import numpy as np

from lmray.components.tasks.base import ScoredExample, Task, add_up_once
from lmray.components.tasks.decision import Decision, assign_bins
from lmray.components.tasks.macro_f1 import MacroF1, count_by_label
from lmray.store.metrics.names import get_metric

NUM_RESAMPLES = 1000
NUM_BLOCKS = 1000
"""More rows than this are dealt at random into as many blocks, and whole blocks are drawn. Totals then have the same
variance and skew, and time and memory hardly grow with the rows."""
CONFIDENCE_LEVEL = 0.95
Z = 1.959963984540054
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


@dataclass(frozen=True)
class Room:
    """How far a score may lie below and above its value, for a reason that its resamples cannot show."""

    below: float = 0.0
    above: float = 0.0

    def __sub__(self, other: Room) -> Room:
        """The room of the difference of two scores."""
        return Room(self.below + other.above, self.above + other.below)


NO_ROOM = Room()


@dataclass(frozen=True)
class Bootstrap:
    """A metric, and its value on each resample. That is NaN if none of the resample's examples has the score."""

    value: float
    draws_R: np.ndarray
    num_examples: int
    room: Room = NO_ROOM


def reference_label(labels: Sequence[str]) -> str:
    """The target that others are compared with: `base` if present, otherwise the first."""
    return "base" if "base" in labels else labels[0]


def compute_deltas(targets: Mapping[str, TaskScores]) -> dict[str, dict[str, MetricDelta]]:
    """`{label: {eval.NAME: MetricDelta}}` for every target but the reference. All targets must have the same tasks and
    examples."""
    if len(targets) < 2:
        return {}
    deltas, _ = _compare_targets(targets)
    return deltas


def deltas_json(targets: Mapping[str, TaskScores]) -> dict[str, dict[str, dict[str, Any]]]:
    """`compute_deltas` in the format of a result's `details`."""
    return _to_json(compute_deltas(targets))


def summarize_uncertainty(targets: Mapping[str, TaskScores]) -> dict[str, dict[str, dict[str, dict[str, Any]]]]:
    """The entries `deltas` and `intervals` of a result's `details`, by label and metric, from one bootstrap."""
    if not targets:
        return {"deltas": {}, "intervals": {}}
    deltas, intervals = _compare_targets(targets)
    return {"deltas": _to_json(deltas), "intervals": _to_json(intervals)}


def _to_json(by_label: Mapping[str, Mapping[str, MetricDelta | ScoreInterval]]) -> dict[str, dict[str, dict[str, Any]]]:
    return {label: {name: asdict(row[name]) for name in row} for label, row in by_label.items()}


def _compare_targets(
    targets: Mapping[str, TaskScores],
) -> tuple[dict[str, dict[str, MetricDelta]], dict[str, dict[str, ScoreInterval]]]:
    """The differences from the reference, and each target's own intervals; both by label and metric."""
    reference = reference_label([*targets])
    deltas: dict[str, dict[str, MetricDelta]] = {label: {} for label in targets if label != reference}
    intervals: dict[str, dict[str, ScoreInterval]] = {label: {} for label in targets}
    for index, (task, scored) in enumerate(targets[reference]):
        if not scored:
            continue
        (_,) = {len(target[index][1]) for target in targets.values()}  # only equally many rows are paired
        by_label = {label: resample_task(task, target[index][1]) for label, target in targets.items()}

        for label, metrics in by_label.items():
            for metric, own in metrics.items():
                if interval := estimate_interval(metric, own.value, own.draws_R, own.num_examples, own.room):
                    intervals[label][metric] = interval
                if label != reference and (other := by_label[reference].get(metric)):
                    fewest = min(own.num_examples, other.num_examples)
                    deltas[label][metric] = estimate_difference(
                        metric, own.value - other.value, own.draws_R - other.draws_R, fewest, own.room - other.room
                    )
    return {label: dict(sorted(row.items())) for label, row in deltas.items()}, intervals


def resample_totals(
    values_N: Sequence[float] | np.ndarray, bins_N: np.ndarray | None = None, num_bins: int = 1
) -> np.ndarray:
    """The bootstrap, as an `AddUp`: the total of `values_N` on each resample, or with `bins_N` that of each bin.

    The resamples depend only on the number of examples, so the results of all calls are paired.
    """
    weights_RB, blocks_N = _draw_weights(len(values_N), NUM_RESAMPLES)
    if bins_N is None:
        return weights_RB @ np.bincount(blocks_N, values_N)
    totals = np.bincount(blocks_N * num_bins + bins_N, values_N, weights_RB.shape[1] * num_bins)
    return weights_RB @ totals.reshape(-1, num_bins)


@lru_cache(maxsize=1)
def _draw_weights(num_examples: int, num_resamples: int) -> tuple[np.ndarray, np.ndarray]:
    """How often each resample draws each block, and the block of each example."""
    generator = np.random.default_rng(0)

    def draw(count: int) -> np.ndarray:
        indices = generator.integers(0, count, (num_resamples, count))
        return np.array([np.bincount(row, minlength=count) for row in indices], dtype=float)

    if num_examples <= NUM_BLOCKS:
        return draw(num_examples), np.arange(num_examples)

    # The rows that equal blocks leave over are drawn singly, so that every resample has as many rows as the sample.
    num_left = num_examples % NUM_BLOCKS
    blocks_N = np.append(np.arange(num_examples - num_left) % NUM_BLOCKS, NUM_BLOCKS + np.arange(num_left))
    return np.hstack([draw(NUM_BLOCKS), draw(num_left)]), generator.permutation(blocks_N)


@np.errstate(all="ignore")
def resample_ratio(values_N2: np.ndarray) -> np.ndarray:
    """(R,) the resamples of a ratio of totals, such as a loss, from each example's sum and count."""
    return resample_totals(values_N2[:, 0]) / resample_totals(values_N2[:, 1])


@np.errstate(all="ignore")
def resample_task(task: Task, scored: Sequence[ScoredExample]) -> dict[str, Bootstrap]:
    """The bootstrap of each metric of `task`, by its name with `eval.`."""
    values = task.aggregate(scored)
    if type(task).aggregate is Task.aggregate:
        draws = task.aggregate_totals(scored, resample_totals)
    else:  # a plug-in's own formula needs the examples of each resample
        weights_RB, blocks_N = _draw_weights(len(scored), NUM_RESAMPLES)
        examples_N = np.fromiter(scored, dtype=object)
        rows = [task.aggregate(examples_N.repeat(row[blocks_N].astype(int)).tolist()) for row in weights_RB]
        draws = {name: np.array([row.get(name, math.nan) for row in rows], dtype=float) for name in values}

    found = {}
    for name, value in values.items():
        if not name.endswith("_stderr"):  # that is shown beside its metric
            room = _estimate_room(name, scored) if isinstance(task, MacroF1 | Decision) else NO_ROOM
            found[f"eval.{name}"] = Bootstrap(float(value), draws[name], _count_scored(task, scored, name), room)
    return found


def _estimate_room(name: str, scored: Sequence[ScoredExample]) -> Room:
    """The room of a classifier's metric `name`."""
    if name == "macro_f1":
        return _estimate_label_room(scored)
    if name == "log_loss":  # a few mistakes make up most of it
        return Room(above=bound_missed_share(len(scored)))
    if name != "calibration_error":
        return NO_ROOM

    # A calibrated model has a gap in each bin by chance. The room is the upper percentile of their absolute sum.
    confidences_N = np.array([item.statistics[2] for item in scored])
    errors = np.sqrt(np.bincount(assign_bins(confidences_N), confidences_N * abs(1 - confidences_N))) / len(scored)
    return Room(below=math.sqrt(2 / math.pi) * math.fsum(errors) + Z * math.sqrt(1 - 2 / math.pi) * math.hypot(*errors))


def _estimate_label_room(scored: Sequence[ScoredExample]) -> Room:
    """The room of macro F1. In each label, the rows that the sample has missed may be all wrong, or all right. The
    labels' errors are independent, so they add up in squares."""
    hits_L, mistakes_L = count_by_label(scored, add_up_once)
    is_seen_L = hits_L + mistakes_L > 0
    hits_L = hits_L[is_seen_L]
    mistakes_L = mistakes_L[is_seen_L]

    f1_L = 2 * hits_L / (2 * hits_L + mistakes_L)
    lowest_L = 2 * hits_L / (2 * hits_L + mistakes_L + Z**2)
    highest_L = 1 - mistakes_L / (2 * (hits_L + Z**2) + mistakes_L)

    # A label that is predicted, but of which the sample has no row, counts as 0 whatever its true score is. A
    # false positive weighs too much on a label with a single row too, which costs about as much again.
    lost = 2 * float(f1_L.sum() / len({item.statistics[0] for item in scored}) - f1_L.mean())
    return Room(math.hypot(*(f1_L - lowest_L)) / len(f1_L), math.hypot(*(highest_L - f1_L)) / len(f1_L) + lost)


def _count_scored(task: Task, scored: Sequence[ScoredExample], name: str) -> int:
    """The number of rows that the metric `name` rests on. Some tasks leave out a row without that score, such as a
    failed episode or a verdict that cannot be parsed; others count it as 0."""
    with_score = [example for example in scored if name in example.scores]
    if 0 < len(with_score) < len(scored) and task.aggregate(with_score).get(name) == task.aggregate(scored)[name]:
        return len(with_score)
    return len(scored)


def estimate_interval(
    metric: str, value: float, draws_R: np.ndarray, num_examples: int, room: Room = NO_ROOM
) -> ScoreInterval | None:
    """The interval of `metric`, whose `value` on `num_examples` rows has the bootstrap resamples `draws_R`. None if the
    rows say nothing about its spread, as for a single loss."""
    draws_R = draws_R[np.isfinite(draws_R)]
    if not len(draws_R) or not math.isfinite(value):
        return None

    low, high = _find_percentiles(metric, value, draws_R, num_examples)
    missed = bound_missed_share(num_examples)
    if is_score(metric) and draws_R.min() >= 0 and draws_R.max() <= 1 + 1e-9 and 0 <= value <= 1:
        if metric in JUDGED_RATES or _counts_rows(draws_R, num_examples):
            low, high = wilson_interval(value, num_examples)
        else:  # the missed rows may all score 0, or all 1
            low = min(low, value * (1 - missed))
            high = max(high, value * (1 - missed) + missed)
        low = max(min(low, value - room.below), 0.0)
        high = min(max(high, value + room.above), 1.0)

    if math.isclose(low, high):
        return None
    if metric in ("eval.loss", "eval.log_loss"):
        high = bound_loss(value, high, num_examples)
    elif metric == "eval.perplexity":
        high = float(np.exp(bound_loss(math.log(value), math.log(high), num_examples)))
    return ScoreInterval(min(low, value), max(high, value), num_examples)


def bound_loss(value: float, high: float, num_examples: int) -> float:
    """The upper end of the interval of the loss `value`, which the spread of its rows alone puts at `high`."""
    # The spread of a loss grows with its mean, so a sample that is short of the long tail understates both.
    reach = high - value
    if reach > 0:
        high += reach * reach / max(value, reach)

    missed = bound_missed_share(num_examples)  # these rows may be mistakes, which cost about a nat
    return max(high, value * (1 - missed) + missed)


def estimate_interval_from_sums(metric: str, value: float, values_N2: np.ndarray) -> ScoreInterval | None:
    """`estimate_interval` for a ratio of totals, from each example's sum and count. None also if `value` is not their
    ratio, as when they are of another step."""
    total, weight = values_N2.sum(0)
    if not math.isclose(total / max(weight, 1), value, rel_tol=1e-3, abs_tol=1e-6):
        return None
    return estimate_interval(metric, value, resample_ratio(values_N2), len(values_N2))


def estimate_difference(
    metric: str, delta: float, differences_R: np.ndarray, num_examples: int, room: Room = NO_ROOM
) -> MetricDelta:
    """The interval of the difference `delta` in `metric`, whose paired resamples are `differences_R`."""
    differences_R = differences_R[np.isfinite(differences_R)]
    if not len(differences_R) or not math.isfinite(delta):
        return MetricDelta(delta, math.nan, math.nan, num_examples)

    low, high = _find_percentiles(metric, delta, differences_R, num_examples)
    low = min(low, delta - room.below)
    high = max(high, delta + room.above)
    if not is_score(metric):  # a loss differs from row to row, and needs no room for missed rows
        return MetricDelta(delta, low, high, num_examples)

    # A missed row may go the other way: by a whole point in a score from 0 to 1, if answers are right or wrong, or if
    # no row has shown a difference. In a score without bounds, such as a reward, it goes as far as the average row.
    is_fraction = get_metric(metric).unit == "fraction"
    is_steady_gain = delta != 0 and np.allclose(differences_R, delta)
    swing = abs(delta)
    if is_fraction or (_counts_rows(differences_R, num_examples) and not is_steady_gain):
        swing = max(swing, 1.0)

    lowest, highest = bound_missed_change(delta, num_examples, swing=swing)
    limit = 1.0 if is_fraction and abs(delta) <= 1 else math.inf
    return MetricDelta(delta, max(min(low, lowest), -limit), min(max(high, highest), limit), num_examples)


def bound_missed_change(delta: float, num_examples: int, *, swing: float) -> tuple[float, float]:
    """What the difference `delta` would be if the rows that the sample has missed all lost `swing`, or gained it."""
    missed = bound_missed_share(num_examples)
    seen = delta * (1 - missed)
    return seen - missed * swing, seen + missed * swing


def _find_percentiles(metric: str, value: float, draws_R: np.ndarray, num_examples: int) -> tuple[float, float]:
    """The interval that the resamples alone give."""
    from scipy.special import ndtr

    deviations_R = draws_R - draws_R.mean()
    deviations_R /= np.abs(deviations_R).max() or 1.0  # the cube of a perplexity may overflow
    skew = np.mean(deviations_R**3) / (np.mean(deviations_R**2) ** 1.5 or 1.0)
    below, above = count_standard_errors(max(num_examples, 2), float(skew))
    low, median, high = np.quantile(draws_R, [ndtr(-below), 0.5, ndtr(above)]).tolist()
    if not is_score(metric):
        return low, high

    # A score that is no mean has a bias: on few rows, macro F1 is too low and the calibration error is too high. The
    # resamples have that bias once more, so they are moved onto the value, and the interval reaches as far again.
    bias = median - value
    return low - bias - max(bias, 0.0), high - bias - min(bias, 0.0)


def count_standard_errors(num_examples: int, skew: float) -> tuple[float, float]:
    """How many standard errors the interval of a mean reaches below and above it.

    Args:
        num_examples: Two or more. The standard error is taken as a bootstrap gives it, without Bessel's correction.
        skew: The skewness of the mean, not of a row. A sample that is short of the long tail also understates the
            error, so that side gets Johnson's term (1978, Modified t Tests and Confidence Intervals).
    """
    from scipy.special import stdtrit

    reach = float(stdtrit(num_examples - 1, TAILS[1])) * math.sqrt(num_examples / (num_examples - 1))
    extra = skew * (2 * Z**2 + 1) / 6
    return reach + max(-extra, 0.0), reach + max(extra, 0.0)


def is_score(metric: str) -> bool:
    """Whether rows can agree exactly in `metric`, as in an accuracy, a reward or a plug-in's score, unlike a loss."""
    if metric.endswith("_chance"):  # it follows from the rows, not from the model
        return False
    description = get_metric(metric)
    return description.unit == "fraction" or (description.unit == "" and not metric.endswith("perplexity"))


def _counts_rows(draws_R: np.ndarray, num_examples: int) -> bool:
    """Whether each resample is a whole number of rows, as it is if every row is either right or wrong."""
    totals_R = draws_R * num_examples
    return np.allclose(totals_R, totals_R.round(), rtol=0, atol=1e-6)


def bound_missed_share(num_examples: int) -> float:
    """The largest share that a kind of row may have if a sample of `num_examples` has no such row: 16 % for 20."""
    return wilson_interval(0.0, num_examples)[1]


def wilson_interval(rate: float, count: int) -> tuple[float, float]:
    """95 % Wilson score interval of a proportion `rate` over `count` trials. For a mean of scores between 0 and 1,
    which have less variance, it is conservative."""
    middle = (rate + Z * Z / (2 * count)) / (1 + Z * Z / count)
    half = Z / (1 + Z * Z / count) * math.sqrt(rate * (1 - rate) / count + Z * Z / (4 * count * count))
    return max(middle - half, 0.0), min(middle + half, 1.0)
