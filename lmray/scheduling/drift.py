"""Drift detection: compares a window of scored completions with a baseline window.

Continuous metrics use the two-sample Kolmogorov-Smirnov statistic, the largest distance between two empirical
distribution functions. The threshold is `sqrt((1 + ln(1/a)) / 2 * (n + m) / (n * m))`, which equal distributions reach
with probability at most `a`: the two-sample Dvoretzky-Kiefer-Wolfowitz inequality with the constant e (Wei, Dudley,
"Two-sample Dvoretzky-Kiefer-Wolfowitz inequalities", Statistics and Probability Letters 82, 2012). For equal sizes they
prove e for every size, and 2 from 458 on. For unequal sizes, as when some completions lack a metric, they verified 2
numerically from 4 to 200 and conjecture it beyond. The test is distribution-free; ties make it conservative. Binary
metrics use Fisher's exact test (1922), with the smaller tail doubled.

`a` is `false_alarms` divided by the number of metrics (Bonferroni), and windows do not overlap, so without drift a
window alerts with probability at most `false_alarms`. Standard library only, immutable values.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

MetricValues = Mapping[str, Sequence[float]]
"""Values by metric; 0 and 1 for a binary metric."""
MIN_VALUES = 10
"""The fewest values that both the baseline and the window need for a metric to be compared."""


@dataclass(frozen=True)
class MetricDifference:
    """One metric in the baseline and in the window."""

    distance: float
    """The statistic divided by its threshold (binary metrics: ln p / ln a); 1 or more is drift."""
    before: float
    """Mean in the baseline."""
    now: float

    @property
    def drifted(self) -> bool:
        return self.distance >= 1.0


def compare(baseline: MetricValues, window: MetricValues, *, false_alarms: float) -> dict[str, MetricDifference]:
    """Compares the metrics with at least `MIN_VALUES` values on both sides. `false_alarms` is in (0, 1)."""
    shared = {name for name in baseline if min(len(baseline[name]), len(window.get(name, ()))) >= MIN_VALUES}
    level = false_alarms / max(len(shared), 1)
    return {name: _difference(baseline[name], window[name], level) for name in baseline if name in shared}


def _difference(before: Sequence[float], now: Sequence[float], level: float) -> MetricDifference:
    if set(before) | set(now) <= {0.0, 1.0}:
        distance = log_fisher(round(sum(before)), len(before), round(sum(now)), len(now)) / math.log(level)
    else:
        distance = kolmogorov_smirnov(before, now) / compute_ks_threshold(len(before), len(now), level)
    return MetricDifference(distance, sum(before) / len(before), sum(now) / len(now))


def kolmogorov_smirnov(a: Sequence[float], b: Sequence[float]) -> float:
    """Largest distance between the empirical distribution functions of two samples."""
    first = sorted(a)
    second = sorted(b)
    points = {*first, *second}
    return max(abs(bisect_right(first, x) / len(first) - bisect_right(second, x) / len(second)) for x in points)


def compute_ks_threshold(n: int, m: int, level: float) -> float:
    """The value that `kolmogorov_smirnov` of samples of sizes `n` and `m` reaches with probability at most `level`."""
    return math.sqrt((1.0 + math.log(1.0 / level)) / 2.0 * (n + m) / (n * m))


def log_fisher(hits_a: int, n: int, hits_b: int, m: int) -> float:
    """Natural log of the two-sided p-value of Fisher's exact test; the p-value itself may underflow."""
    hits = hits_a + hits_b
    low = max(0, hits - m)
    high = min(n, hits)
    ways = _log_comb(n + m, hits)

    def log_tail(counts: range) -> float:
        logs = [_log_comb(n, count) + _log_comb(m, hits - count) - ways for count in counts]
        return (peak := max(logs)) + math.log(sum(math.exp(log - peak) for log in logs))

    return min(0.0, math.log(2.0) + min(log_tail(range(low, hits_a + 1)), log_tail(range(hits_a, high + 1))))


def _log_comb(n: int, k: int) -> float:
    return math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1)
