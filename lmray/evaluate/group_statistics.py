"""Intervals and tests for the scores of groups of rows. All are in closed form: a bootstrap for each group would take
seconds, and a thousand resamples cannot give the far tail that a correction for many groups needs.

- Scores that are right or wrong get Wilson's interval, and their difference that of Bonett & Price 2012, Adjusted Wald
  Confidence Interval for a Difference of Binomial Proportions Based on Paired Data. The test is McNemar's exact test.
- Other scores get Student's t interval, for a loss that of a ratio of totals. The test is the paired t-test.
- The correction is Bonferroni's, over the groups that are large enough to reach the corrected level, as in Tarone 1990,
  A Modified Bonferroni Method for Discrete Data.

Shapes: N rows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import NormalDist

import numpy as np

from lmray.evaluate.confidence import TAILS, wilson_interval
from lmray.evaluate.group_scores import Grouping, RowScores

FALSE_ALARM_RATE = TAILS[0]
"""The most often that any group may be found worse if none is: one tail of a 95 % interval."""
NOISE = 1e-5
"""A relative change in a row's score that rounding explains, as when a loss is computed in another batch."""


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
    if sample.is_nonnegative and estimate.low is not None:
        return replace(estimate, low=max(estimate.low, 0.0))
    return estimate


def estimate_change(new: Sample, old: Sample) -> Estimate:
    """The score of `new` minus that of `old`, which has the same rows."""
    change = new.value - old.value
    if not (new.is_binary and old.is_binary):
        return _estimate_by_t(change, new.compute_residuals() - old.compute_residuals())

    count = len(new) + 2
    gained = (int(np.sum(new.sums_N > old.sums_N)) + 1) / count
    lost = (int(np.sum(new.sums_N < old.sums_N)) + 1) / count
    half = NormalDist().inv_cdf(TAILS[1]) * math.sqrt((gained + lost - (gained - lost) ** 2) / count)
    return Estimate(change, max(gained - lost - half, -1.0), min(gained - lost + half, 1.0))


def _estimate_by_t(value: float, residuals_N: np.ndarray) -> Estimate:
    from scipy.special import stdtrit

    count = len(residuals_N)
    if count < 2 or np.allclose(residuals_N, 0, atol=1e-12):
        return Estimate(value)
    error = math.sqrt(count / (count - 1) * np.square(residuals_N).sum())
    half = float(stdtrit(count - 1, TAILS[1])) * error
    return Estimate(value, value - half, value + half)


def compute_p_value(new: Sample, old: Sample, *, better: str) -> float:
    """How likely `new` would look this much worse than `old` on their rows, or more, if both were equally good.
    `better` is `max` or `min`."""
    from scipy.special import bdtr, stdtr

    new_N = new.sums_N / new.counts_N.sum()
    old_N = old.sums_N / old.counts_N.sum()
    gains_N = new_N - old_N if better == "max" else old_N - new_N
    gains_N[np.isclose(new_N, old_N, rtol=NOISE, atol=0)] = 0.0
    num_changed = int(np.count_nonzero(gains_N))
    if gains_N.sum() >= 0:
        return 1.0
    if new.is_binary and old.is_binary:
        return float(bdtr(int(np.sum(gains_N > 0)), num_changed, 0.5))

    # A few rows that lose the same amount have no spread, which the t-test takes for certainty. No outcome can be
    # rarer than that every changed row loses by chance.
    all_lose = 0.5**num_changed
    if np.ptp(gains_N) == 0:
        return all_lose
    statistic = gains_N.mean() / gains_N.std(ddof=1) * math.sqrt(len(gains_N))
    return max(float(stdtr(len(gains_N) - 1, statistic)), all_lose)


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
    """A group with fewer rows could not be found worse, even if all its rows were."""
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

    worse = []
    too_small = []
    for by, name, indices in groups:
        if len(indices) < min_rows:
            too_small.append(by)
            continue
        of_new = new.take(indices)
        of_old = old.take(indices)
        p_value = compute_p_value(of_new, of_old, better=better)
        if p_value <= FALSE_ALARM_RATE / num_tests:
            worse.append(GroupChange(by, name, len(indices), of_old.value, of_new.value, p_value))

    worse.sort(key=lambda change: change.p_value)
    return GroupTest(len(groups) - len(too_small), worse, min_rows, too_small)


def _count_min_rows(num_tests: int) -> int:
    """The fewest rows with which a group can fail one of `num_tests` tests: it does if all its rows get worse."""
    return math.ceil(math.log2(num_tests / FALSE_ALARM_RATE))
