"""The statistics of a learning curve: intervals of its points and gains, and a forecast for one more doubling.

Under a power law `a + b n^-alpha`, each doubling gains `2^-alpha` times as much as the one before. Small training sets
lie before the power law (Lin et al. 2024, arXiv:2402.02314), so the law is applied for one doubling only, with an
allowance for its error, and not at all while the gains grow.

Shapes: R bootstrap resamples, K seeds, S = 4 sizes, G = 3 gains between them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from lmray.evaluate.confidence import NO_ROOM, TAILS, Room, estimate_difference, estimate_interval

Verdict = Literal["improving", "accelerating", "flat", "not monotone", "noisy"]
DECAY_RANGE = (0.25, 1.0)
"""Ratios of consecutive gains that a forecast assumes: power laws with exponents from 2 to 0."""
MODEL_ERROR = 0.45
"""Standard deviation of the log of a true gain over its forecast: a factor of 2.4 either way, at 95 %."""
FLAT_FRACTION = 0.01
"""A doubling that changes the metric by less than this fraction of its value changes nothing that matters."""
MAX_GROWTH = 1.25
"""Ratio of the last two gains above which the curve has not reached a power law."""


@dataclass(frozen=True)
class Interval:
    """An estimate with its 95 % interval."""

    value: float
    low: float
    high: float

    @classmethod
    def from_samples(cls, value: float, samples_R: np.ndarray) -> Interval:
        low, high = np.quantile(samples_R, TAILS)
        return cls(float(value), float(min(low, value)), float(max(high, value)))


@dataclass(frozen=True)
class CurveFit:
    """The points, changes and forecast of a curve. Changes keep their sign, so a falling loss has negative changes."""

    points: tuple[Interval, ...]
    changes: tuple[Interval, ...]
    """The change of the metric from each size to the next, paired."""
    verdict: Verdict
    forecast: Interval | None
    """The change from one more doubling; only if the verdict is `improving`."""


def fit_curve(sizes_S: np.ndarray, values_KS: np.ndarray, resampled_RKS: np.ndarray, *, mode: str) -> CurveFit:
    """Fits a learning curve. The result is deterministic.

    Args:
        sizes_S: The numbers of training examples, ascending.
        values_KS: The metric of each run.
        resampled_RKS: The metric on bootstrap resamples. All runs of one resample are scored on the same examples.
        mode: `min` if lower values are better, else `max`.
    """
    generator = np.random.default_rng(0)
    sign = 1.0 if mode == "max" else -1.0
    values_S = values_KS.mean(axis=0)
    samples_RS = resampled_RKS.mean(axis=1) + _sample_seed_errors(values_KS, len(resampled_RKS), generator)
    per_doubling_G = sign / np.diff(np.log2(sizes_S))  # subsets of whole groups do not double exactly
    gains_G = np.diff(values_S) * per_doubling_G
    gains_RG = np.diff(samples_RS) * per_doubling_G
    gain, misfit = extrapolate_gain(gains_G)
    next_R, _ = extrapolate_gain(gains_RG)
    errors_R, misfit_errors_R = generator.standard_normal((2, len(next_R)))
    next_R = next_R * np.exp(MODEL_ERROR * errors_R) + misfit * misfit_errors_R
    verdict = _classify(gains_G, gains_RG, Interval.from_samples(float(gain), next_R), level=abs(values_S[-1]))
    points = tuple(map(Interval.from_samples, values_S, samples_RS.T))
    changes = tuple(map(Interval.from_samples, np.diff(values_S), np.diff(samples_RS).T))
    forecast = Interval.from_samples(sign * float(gain), sign * next_R) if verdict == "improving" else None
    return CurveFit(points, changes, verdict, forecast)


def widen_curve(
    fit: CurveFit, metric: str, resampled_RKS: np.ndarray, num_examples: int, rooms: Sequence[Room] = (NO_ROOM,) * 4
) -> CurveFit:
    """Widens each interval to that of an evaluation, which allows for skew and for the rows that the validation set has
    missed. `rooms` has the room of each size."""
    draws_SR = resampled_RKS.mean(axis=1).T
    points = []
    for point, draws_R, room in zip(fit.points, draws_SR, rooms, strict=True):
        own = estimate_interval(metric, point.value, draws_R, num_examples, room) or point
        points.append(Interval(point.value, min(point.low, own.low), max(point.high, own.high)))

    changes = []
    for index, change in enumerate(fit.changes):
        differences_R = draws_SR[index + 1] - draws_SR[index]
        own = estimate_difference(metric, change.value, differences_R, num_examples, rooms[index + 1] - rooms[index])
        changes.append(Interval(change.value, min(change.low, own.low), max(change.high, own.high)))

    # "Flat" claims that the whole interval of the last change is negligible.
    verdict = fit.verdict
    last = changes[-1]
    is_widened = last != fit.changes[-1]
    if verdict == "flat" and is_widened and max(-last.low, last.high) > FLAT_FRACTION * abs(points[-1].value):
        verdict = "noisy"
    return replace(fit, points=tuple(points), changes=tuple(changes), verdict=verdict)


def extrapolate_gain(gains_G: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Continues the three gains on the last axis as a geometric sequence.

    The fit uses sums of two consecutive gains, since such a sum has no more noise than a single gain.

    Returns:
        The next gain, and how far it would move if the last gain were taken as measured instead of fitted.
    """
    earlier = gains_G[..., 0] + gains_G[..., 1]
    later = gains_G[..., 1] + gains_G[..., 2]
    decay = np.clip(np.divide(later, earlier, out=np.ones_like(later), where=earlier > 0), *DECAY_RANGE)
    fitted = later * decay / (1 + decay)
    return fitted * decay, (gains_G[..., 2] - fitted) * decay


def _sample_seed_errors(values_KS: np.ndarray, count: int, generator: np.random.Generator) -> np.ndarray:
    """Draws `count` errors of each size's mean over seeds from Student's t, with the variance pooled over sizes.
    Resampling two or three seeds would understate the errors."""
    num_seeds, num_sizes = values_KS.shape
    if num_seeds == 1:
        return np.zeros((count, num_sizes))
    degrees = num_sizes * (num_seeds - 1)
    variance = values_KS.var(axis=0, ddof=1).mean() / num_seeds
    scales = np.sqrt(variance * degrees / generator.chisquare(degrees, (count, 1)))
    return scales * generator.standard_normal((count, num_sizes))


def _classify(gains_G: np.ndarray, gains_RG: np.ndarray, forecast: Interval, *, level: float) -> Verdict:
    gains = [*map(Interval.from_samples, gains_G, gains_RG.T)]
    negligible = FLAT_FRACTION * level
    if any(gain.high < 0 and gain.value < -negligible for gain in gains):
        return "not monotone"
    if -negligible <= gains[-1].low and gains[-1].high <= negligible:
        return "flat"
    growth_G = np.array([0.0, -MAX_GROWTH, 1.0])
    if gains[-1].low > 0 and Interval.from_samples(float(gains_G @ growth_G), gains_RG @ growth_G).low > 0:
        return "accelerating"
    return "improving" if forecast.low > 0 else "noisy"
