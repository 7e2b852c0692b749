"""Non-inferiority: which trials are shown to be worse than the best by less than a margin.

A trial's shortfall is bounded against every rival, because the truly best trial need not have the best score
(Hsu 1984, multiple comparisons with the best). The cheapest of many trials that pass is selected, so they share one
error rate (Bonferroni), and each further trial makes it harder to pass.

A bootstrap knows only the rows that it has seen: two trials that agree on all of them get an interval of no width. So
each bound has room for a kind of row that the sample has missed, whose share may be ln(1 / error rate) / rows (the rule
of three). It is added as in a score interval, which comes close to the exact bound on a count of rare disagreements.

Shapes: K trials, R bootstrap resamples, V rivals.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from scipy.stats import t as student_t

from lmray.evaluate.confidence import CONFIDENCE_LEVEL, Z
from lmray.store.metrics.names import get_metric

DEFAULT_MARGIN = 0.02
"""Two points of a share, and 2 % of any other metric."""
MIN_GAP = 0.25
"""The smallest distance between a trial and the margin that a forecast assumes, as a fraction of the margin. No number
of rows could decide on a trial that lies exactly on the margin."""


@dataclass(frozen=True)
class Margin:
    """How much worse than the best a trial may be in `metric`."""

    metric: str
    fraction: float = DEFAULT_MARGIN

    @property
    def is_absolute(self) -> bool:
        """Whether the margin is in points, as it is for a share such as accuracy. For any other metric, the margin is
        relative to the best trial's value."""
        return get_metric(self.metric).unit == "fraction"

    def to_units(self, best: float) -> float:
        """The margin in the metric's own units, if the best trial has the value `best`."""
        return self.fraction if self.is_absolute else self.fraction * abs(best)

    def estimate_row_cost(self, best: float, row_deviation: float) -> float:
        """Estimates how much two trials may differ on a kind of row that the validation set lacks.

        Args:
            best: The best trial's mean score.
            row_deviation: The standard deviation of the best trial's score from row to row.
        """
        if self.is_absolute:
            return 1.0
        if get_metric(self.metric).unit.startswith("nats"):
            return row_deviation
        return max(abs(best), 2 * row_deviation)  # a reward or a plug-in's score may be all or nothing

    def __str__(self) -> str:
        amount = f"{100 * self.fraction:.3g}"
        if not self.is_absolute:
            return f"{amount} %"
        return "1 point" if amount == "1" else f"{amount} points"


@dataclass(frozen=True)
class PairedScores:
    """The mean scores of K trials on the same examples, and on R resamples of them. Lower is always better."""

    means_K: np.ndarray
    draws_KR: np.ndarray
    num_examples: int
    num_seeds_K: np.ndarray
    seed_variance: float = 0.0
    """The variance between seeds, pooled over `num_repeats` degrees of freedom."""
    num_repeats: int = 0
    room: float = 0.0
    """How far two trials that agree on every example may differ, because some labels have few examples."""


@dataclass(frozen=True)
class Verdict:
    is_tied: bool
    """Whether the trial is the best, or is shown to be within the margin of it."""
    max_shortfall: float
    """The upper confidence bound on how much worse the trial is than the best trial."""
    is_undecided: bool = False
    """Whether the examples cannot tell on which side of the margin the trial lies."""
    num_examples_needed: int | None = None
    """About how many examples would decide. None if more examples cannot help, as when the seeds differ too much."""


def judge_trials(scores: PairedScores, margin: Margin, *, rivals: Sequence[int], num_trials: int) -> list[Verdict]:
    """Decides for each trial whether it is within `margin` of the best trial.

    Args:
        scores: The trials' scores on two or more examples.
        rivals: The positions in `scores` of the trials that could be selected, the best-scoring trial first.
        num_trials: The number of all trials of the sweep, which share the error rate.
    """
    count = scores.num_examples
    leader = rivals[0]
    best = float(scores.means_K[leader])
    allowed = margin.to_units(best)
    error_rate = (1 - CONFIDENCE_LEVEL) / max(1, num_trials - 1)

    # Variances are scaled to a single row. A resample lacks the metric if none of its examples has a score.
    centered_KR = np.nan_to_num(scores.draws_KR - np.nanmean(scores.draws_KR, 1, keepdims=True))
    centered_KR *= count / math.sqrt((count - 1) * centered_KR.shape[1])
    variances_K = np.square(centered_KR).sum(1)
    covariances_KV = centered_KR @ centered_KR[rivals].T
    paired_KV = (variances_K[:, None] + variances_K[rivals] - 2 * covariances_KV).clip(0)

    # A bound has three parts: the rows seen, the rows missed, and the seeds. More rows shrink the first two parts.
    rows_KV = paired_KV * student_t.isf(error_rate, count - 1) ** 2
    row_cost = margin.estimate_row_cost(best, math.sqrt(variances_K[leader]))
    unseen = -math.log(error_rate) * max(row_cost, scores.room * count / Z**2)  # the room is that of Z² missed rows
    seeds_KV = scores.seed_variance * (1 / scores.num_seeds_K[:, None] + 1 / scores.num_seeds_K[rivals])
    seeds_KV *= student_t.isf(error_rate, max(1, scores.num_repeats)) ** 2

    shift = unseen / count / 2
    widths_KV = shift + np.sqrt(rows_KV / count + seeds_KV + shift**2)
    shortfalls_KV = scores.means_K[:, None] - scores.means_K[rivals]
    bounds_KV = shortfalls_KV + widths_KV
    bounds_KV[rivals, range(len(rivals))] = 0.0  # no trial falls short of itself

    verdicts = []
    for index, bounds_V in enumerate(bounds_KV):
        bound = float(bounds_V.max())
        if index == leader or bound < allowed:
            verdicts.append(Verdict(True, bound))
        elif (shortfalls_KV[index] - widths_KV[index]).max() > allowed:
            verdicts.append(Verdict(False, bound))
        else:
            hardest = bounds_V.argmax()
            gap = max(abs(allowed - shortfalls_KV[index, hardest]), MIN_GAP * allowed)
            room = gap**2 - seeds_KV[index, hardest]
            needed = None
            if room > 0:  # solves `width == gap` for the number of rows
                needed = _round_up(max(count + 1, (gap * unseen + rows_KV[index, hardest]) / room))
            verdicts.append(Verdict(False, bound, is_undecided=True, num_examples_needed=needed))
    return verdicts


def _round_up(number: float) -> int:
    """Rounds `number` up to two significant digits."""
    unit = 10 ** max(0, math.floor(math.log10(number)) - 1)
    return math.ceil(number / unit) * unit
