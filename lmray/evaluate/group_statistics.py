"""Intervals and tests for the scores of groups of rows. All are in closed form: a bootstrap for each group would take
seconds, and a thousand resamples cannot give the far tail that a correction for many groups needs.

- Scores that are right or wrong get Wilson's interval, and their difference that of Bonett & Price 2012, Adjusted Wald
  Confidence Interval for a Difference of Binomial Proportions Based on Paired Data. The test is McNemar's exact test.
- Other scores get Student's t interval, for a loss that of a ratio of totals, which reaches further into a long tail.
  The test is that of Gaffke 2005, Three Test Statistics for a Nonparametric One-Sided Hypothesis on the Mean of a
  Nonnegative Variable, of which McNemar's is a special case. Differs from the paper in: only a score from 0 to 1 has a
  known bound on a row's gain, so the rows give one for other scores.
- The correction is Bonferroni's, over the groups that are large enough to reach the corrected level, as in Tarone 1990,
  A Modified Bonferroni Method for Discrete Data.

Shapes: N rows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import cast

import numpy as np

from lmray.evaluate.confidence import (
    TAILS,
    Z,
    bound_loss,
    bound_missed_change,
    count_standard_errors,
    wilson_interval,
)
from lmray.evaluate.group_scores import Grouping, RowScores

FALSE_ALARM_RATE = TAILS[0]
"""The most often that any group may be found worse if none is: one tail of a 95 % interval."""
NOISE = 1e-5
"""A relative change in a row's score that rounding explains, as when a loss is computed in another batch."""
MISTAKE_NATS = 12.0
"""The loss of a token that a model can only guess, among 150,000."""


@dataclass(frozen=True)
class Estimate:
    """A score or a difference with its 95 % confidence interval, which is None if the rows do not tell the spread."""

    value: float
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True)
class Sample:
    """The arrays of `RowScores`, or a part of them."""

    rows_N: np.ndarray
    sums_N: np.ndarray
    counts_N: np.ndarray
    is_binary: bool
    """Whether every row is right or wrong. All of the target's rows decide that, not those of one group."""
    is_fraction: bool
    """Whether every row has a score from 0 to 1."""
    is_nonnegative: bool = False
    """Whether no row has a negative score, as no loss has."""

    @classmethod
    def from_scores(cls, scores: RowScores) -> Sample:
        sums_N = np.array(scores.sums, dtype=float)
        counts_N = np.array(scores.counts, dtype=float)
        is_fraction = bool(np.all((counts_N == 1) & (sums_N >= 0) & (sums_N <= 1)))
        is_binary = is_fraction and bool(np.isin(sums_N, (0, 1)).all())
        is_nonnegative = bool(np.all(sums_N >= 0))
        return cls(np.array(scores.rows, dtype=int), sums_N, counts_N, is_binary, is_fraction, is_nonnegative)

    def __len__(self) -> int:
        return len(self.rows_N)

    @property
    def value(self) -> float:
        return float(self.sums_N.sum() / self.counts_N.sum())

    def compute_residuals(self) -> np.ndarray:
        """(N,) each row's part in the error of `value`, to first order."""
        return (self.sums_N - self.value * self.counts_N) / self.counts_N.sum()

    def take(self, indices: np.ndarray) -> Sample:
        return replace(self, rows_N=self.rows_N[indices], sums_N=self.sums_N[indices], counts_N=self.counts_N[indices])

    def split(self, grouping: Grouping) -> dict[int, np.ndarray]:
        """By group, the indices of its rows in this sample. A group without rows is left out."""
        groups_N = np.array(grouping.groups, dtype=int)[self.rows_N]
        order_N = np.argsort(groups_N, kind="stable")
        groups, starts = np.unique(groups_N[order_N], return_index=True)
        return dict(zip(groups.tolist(), np.split(order_N, starts)[1:], strict=True))


def pair_samples(first: Sample, second: Sample) -> tuple[Sample, Sample]:
    """Both samples, with only the rows that both have. A judge leaves out the rows that got no verdict."""
    _, in_first, in_second = np.intersect1d(first.rows_N, second.rows_N, assume_unique=True, return_indices=True)
    return first.take(in_first), second.take(in_second)


def estimate_score(sample: Sample) -> Estimate:
    # Wilson's interval is conservative for graded scores, and has a width even if a small group's rows all agree.
    if sample.is_fraction:
        return Estimate(sample.value, *wilson_interval(sample.value, len(sample)))

    estimate = _estimate_by_t(sample.value, sample.compute_residuals())
    if sample.is_nonnegative and estimate.low is not None and estimate.high is not None:
        return Estimate(sample.value, max(estimate.low, 0.0), bound_loss(sample.value, estimate.high, len(sample)))
    return estimate


def estimate_change(new: Sample, old: Sample) -> Estimate:
    """The score of `new` minus that of `old`, which has the same rows."""
    change = new.value - old.value
    if not (new.is_binary and old.is_binary):
        estimate = _estimate_by_t(change, new.compute_residuals() - old.compute_residuals())
        if not (new.is_fraction and old.is_fraction) or estimate.low is None or estimate.high is None:
            return estimate
        low, high = bound_missed_change(change, len(new), swing=1.0)
        return Estimate(change, max(min(estimate.low, low), -1.0), min(max(estimate.high, high), 1.0))

    count = len(new) + 2
    gained = (int(np.sum(new.sums_N > old.sums_N)) + 1) / count
    lost = (int(np.sum(new.sums_N < old.sums_N)) + 1) / count
    half = Z * math.sqrt((gained + lost - (gained - lost) ** 2) / count)
    return Estimate(change, max(gained - lost - half, -1.0), min(gained - lost + half, 1.0))


def _estimate_by_t(value: float, residuals_N: np.ndarray) -> Estimate:
    count = len(residuals_N)
    if count < 2 or np.allclose(residuals_N, 0, atol=1e-12):
        return Estimate(value)
    error = float(np.linalg.norm(residuals_N))
    below, above = count_standard_errors(count, skew=float(np.sum((residuals_N / error) ** 3)))
    return Estimate(value, value - below * error, value + above * error)


def compute_p_value(gains_N: np.ndarray, missed_gain: float = 1.0) -> float:
    """How likely rows would lose as much as those of `gains_N`, or more, if the mean gain were zero.

    A t-test takes many small losses for proof, although a few large gains that the sample lacks may outweigh them. So
    one more row joins the sample, which gains `missed_gain`, or as much as any row has gained. The result is the
    chance that the rows' total is a gain, if each has an exponentially distributed weight.
    """
    from scipy.optimize import brentq
    from scipy.special import bdtr, ndtr

    if gains_N.sum() >= 0:
        return 1.0
    changes = gains_N[gains_N != 0] / max(missed_gain, gains_N.max())
    if np.all(np.abs(changes) == 1):
        return float(bdtr(int(np.sum(changes > 0)), len(changes), 0.5))

    changes = np.append(changes, 1.0)
    if changes.sum() >= -0.1 * np.linalg.norm(changes):  # the approximation divides by the distance from the middle
        return 1.0

    # Barndorff-Nielsen's saddlepoint approximation, which is within a few percent of the chance also in the far tail.
    tilt = cast(float, brentq(lambda tilt: np.sum(changes / (1 - tilt * changes)), 0.0, 1 - 1e-12))
    distance = math.sqrt(2 * np.log1p(-tilt * changes).sum())
    scaled_tilt = tilt * np.linalg.norm(changes / (1 - tilt * changes))
    return float(ndtr(-distance - math.log(scaled_tilt / distance) / distance))


@dataclass(frozen=True)
class GroupChange:
    """One group's score under two models."""

    by: str
    name: str | None
    num_rows: int
    old: float
    new: float
    p_value: float


@dataclass(frozen=True)
class GroupTest:
    """The outcome of `find_worse_groups`."""

    num_tested: int
    worse: Sequence[GroupChange]
    """The groups that are significantly worse, the most certain first."""
    min_rows: int
    """A group with fewer rows is not tested: it would pass even if all its rows went from right to wrong."""
    too_small: Sequence[str]
    """The `by` of each such group."""


def find_worse_groups(new: Sample, old: Sample, groupings: Sequence[Grouping], *, better: str) -> GroupTest:
    """Tests in every group of all `groupings` whether `new` is worse than `old`, corrected for the number of groups."""
    new, old = pair_samples(new, old)
    groups = []
    for grouping in groupings:
        by_group = new.split(grouping)
        for index, name in enumerate(grouping.names):  # a group of which no row was scored is too small as well
            groups.append((grouping.by, name, by_group.get(index, np.zeros(0, dtype=int))))

    # The correction is for the smallest number of tests that is at least the number of groups which can then fail.
    sizes = np.array([len(indices) for _, _, indices in groups])
    num_tests = 1
    while np.sum(sizes >= _count_min_rows(num_tests)) > num_tests:
        num_tests += 1
    min_rows = _count_min_rows(num_tests)

    gains_N = new.sums_N - old.sums_N * new.counts_N / old.counts_N
    gains_N[np.abs(gains_N) <= NOISE * np.abs(new.sums_N)] = 0.0
    if better == "min":
        gains_N = -gains_N
    tested = [(by, name, indices) for by, name, indices in groups if len(indices) >= min_rows]
    too_small = [by for by, _, indices in groups if len(indices) < min_rows]

    # No row gains more than 1 in a score from 0 to 1. A loss is no such score, even if that of every row is below 1.
    missed_gains = [1.0] * len(tested)
    is_bounded = all(sample.is_fraction if better == "max" else sample.is_binary for sample in (new, old))
    if tested and not is_bounded:
        members = [indices for _, _, indices in tested]
        possible = _bound_gains(new, old, members, better)
        missed_gains = np.maximum(possible, _estimate_missed_gains(gains_N, new.counts_N, members)).tolist()

    worse = []
    for (by, name, indices), missed_gain in zip(tested, missed_gains, strict=True):
        p_value = compute_p_value(gains_N[indices], missed_gain)
        if p_value <= FALSE_ALARM_RATE / num_tests:
            worse.append(GroupChange(by, name, len(indices), old.take(indices).value, new.take(indices).value, p_value))

    worse.sort(key=lambda change: change.p_value)
    return GroupTest(len(tested), worse, min_rows, too_small)


def _bound_gains(new: Sample, old: Sample, groups: Sequence[np.ndarray], better: str) -> list[float]:
    """For each of `groups`, which are indices of rows, the most that a row may gain although no row shows a gain."""
    if better == "min" and new.is_nonnegative and old.is_nonnegative:
        # The hardest row may shed all its loss. Or the old model has a rare mistake that the new one does not make.
        return [float(max(old.sums_N[group].max(), MISTAKE_NATS)) for group in groups]

    # A row may go from the worst score that either model has to the best.
    span = np.ptp(np.concatenate([new.sums_N / new.counts_N, old.sums_N / old.counts_N]))
    return [float(span * new.counts_N[group].mean()) for group in groups]


def _estimate_missed_gains(gains_N: np.ndarray, counts_N: np.ndarray, groups: Sequence[np.ndarray]) -> list[float]:
    """For each of `groups`, which are indices of rows, what a row may gain that the group happens to lack.

    All groups together show the rare gains that a single group may miss. A group of n rows gets the mean of the top
    n-th of all gains, each measured from the mean of its own group. The fewer rows that is, the less they tell of the
    tail, so a single row counts twice.
    """
    lengths = [counts_N[group].mean() for group in groups]
    leads = [gains_N[group] - counts_N[group] * gains_N[group].sum() / counts_N[group].sum() for group in groups]
    by_row = np.sort(np.concatenate(leads))
    by_token = np.sort(np.concatenate([lead / length for lead, length in zip(leads, lengths, strict=True)]))

    # Long rows vary more in total, and short rows more by token. The smaller figure lets neither hide the other's harm.
    missed = []
    for group, length in zip(groups, lengths, strict=True):
        num_top = len(by_row) // len(group)
        top = min(by_row[-num_top:].mean(), length * by_token[-num_top:].mean())
        missed.append(float(top) * (1 + 1 / num_top))
    return missed


def _count_min_rows(num_tests: int) -> int:
    """The fewest rows with which a group can fail one of `num_tests` tests: it does if all its rows turn wrong."""
    return math.ceil(math.log2(num_tests / FALSE_ALARM_RATE))
