"""The statistics of a learning curve, on simulated curves whose next gain is known."""

from __future__ import annotations

from collections import Counter
from functools import cache

import numpy as np
import pytest
from scipy import stats

from lmray.sweep.curve.forecast import extrapolate_gain, fit_curve, widen_curve

SIZES = np.array([25.0, 50.0, 100.0, 200.0])
NUM_CURVES, NUM_RESAMPLES = 300, 400


def power_law(generator) -> np.ndarray:
    """The reducible error at the four sizes and at twice the largest."""
    return 2.0 ** (-generator.uniform(0.1, 1.0) * np.arange(5))


def rectified_law(generator) -> np.ndarray:
    """A power law that sets in late, as the model has learned some of the task before (arXiv:2402.02314)."""
    learned = generator.uniform(0.5, 8.0)
    return (learned + 1) / (learned + 2.0 ** (generator.uniform(0.4, 1.0) * np.arange(5)))


def uneven_law(generator) -> np.ndarray:
    """A power law whose every gain is off by a random factor, of a quarter or so."""
    gains = -np.diff(power_law(generator)) * np.exp(0.25 * generator.standard_normal(4))
    return 1 - np.cumsum([0.0, *gains]) / max(1.0, gains.sum())


@cache
def make_weights(count: int) -> np.ndarray:
    """Each example's weight in each resample."""
    return np.random.default_rng(0).multinomial(count, np.full(count, 1 / count), NUM_RESAMPLES) / count


def simulate(generator, errors, *, metric: str, count: int, num_seeds: int = 1, seed_noise: float = 0.0):
    """The fit of a curve on `count` validation examples of varying difficulty, and the true next change."""
    truth = 1.0 + errors if metric == "loss" else 0.9 - 0.6 * errors
    runs_KS = truth[:4] + seed_noise * generator.standard_normal((num_seeds, 4))
    shared_N, own_NKS = generator.standard_normal((count, 1, 1)), generator.standard_normal((count, num_seeds, 4))
    if metric == "loss":
        scores_NKS = runs_KS * (1 + 0.3 * shared_N) + 0.1 * own_NKS
    else:
        scores_NKS = 1.0 * (0.8 * shared_N + 0.6 * own_NKS < stats.norm.ppf(runs_KS))
    resampled = np.tensordot(make_weights(count), scores_NKS, 1)
    fit = fit_curve(SIZES, scores_NKS.mean(axis=0), resampled, mode="min" if metric == "loss" else "max")
    return fit, truth[4] - truth[3]


@pytest.mark.parametrize(
    "law", [uneven_law, *(pytest.param(law, marks=pytest.mark.slow) for law in (power_law, rectified_law))]
)
@pytest.mark.parametrize(
    "setting",
    [
        {"metric": "loss", "count": 24},
        {"metric": "accuracy", "count": 200},
        {"metric": "loss", "count": 50, "num_seeds": 3, "seed_noise": 0.02},
    ],
    ids=["loss", "accuracy", "seeds"],
)
def test_forecasts_that_are_given_cover_the_true_change(law, setting):
    generator = np.random.default_rng(1)
    results = [simulate(generator, law(generator), **setting) for _ in range(NUM_CURVES)]
    given = [(fit.forecast, truth) for fit, truth in results if fit.forecast is not None]
    coverage = np.mean([forecast.low <= truth <= forecast.high for forecast, truth in given])
    width = np.median([(forecast.high - forecast.low) / abs(truth) for forecast, truth in given])
    print(
        "RES",
        law.__name__,
        setting,
        Counter(f.verdict for f, _ in results),
        coverage,
        width,
        np.median([f.value / t for f, t in given]),
    )
    assert len(given) >= NUM_CURVES / 10
    assert coverage >= 0.9
    assert width < 4, "an interval can cover by being useless"


def test_data_that_brings_nothing_is_rarely_promised_a_gain():
    generator, setting = np.random.default_rng(2), {"metric": "accuracy", "count": 50}
    verdicts = Counter(simulate(generator, np.full(5, 0.5), **setting)[0].verdict for _ in range(NUM_CURVES))
    assert verdicts["improving"] + verdicts["accelerating"] <= 0.05 * NUM_CURVES
    assert verdicts["noisy"] >= 0.8 * NUM_CURVES


def fit_values(values, *, noise=0.001, mode="min", sizes=SIZES):
    values_KS = np.atleast_2d(np.array(values, dtype=float))
    errors = noise * np.random.default_rng(0).standard_normal((4000, *values_KS.shape))
    return fit_curve(sizes, values_KS, values_KS + errors, mode=mode)


@pytest.mark.parametrize(
    ("values", "noise", "verdict"),
    [
        ([2.0, 1.6, 1.3, 1.1], 0.001, "improving"),
        ([2.0, 1.6, 1.3, 1.1], 0.3, "noisy"),
        ([2.0, 1.2, 1.2, 1.198], 0.001, "flat"),
        ([0.0, 0.0, 0.0, 0.0], 0.0, "flat"),
        ([2.0, 1.6, 1.8, 1.1], 0.001, "not monotone"),
        ([2.0, 1.95, 1.8, 1.3], 0.001, "accelerating"),
        ([2.0, 1.98, 1.3, 1.27], 0.001, "noisy"),
    ],
)
def test_verdicts_in_both_directions(values, noise, verdict):
    falling, rising = fit_values(values, noise=noise), fit_values(-np.array(values), noise=noise, mode="max")
    assert falling.verdict == rising.verdict == verdict
    assert (falling.forecast is None) == (verdict != "improving")
    if falling.forecast is not None:
        assert falling.forecast.value == pytest.approx(-rising.forecast.value)
        assert falling.forecast.low < falling.forecast.value < falling.forecast.high < 0


@pytest.mark.parametrize("alpha", [0.05, 0.5, 1.9])
def test_an_exact_power_law_is_continued(alpha):
    losses = [1 + 30 * size**-alpha for size in (25, 50, 100, 200, 400)]
    gain, misfit = extrapolate_gain(-np.diff(losses[:4]))
    assert (gain, misfit) == pytest.approx((losses[3] - losses[4], 0.0), abs=1e-12)


def test_gains_are_taken_per_doubling_where_sizes_do_not_double():
    sizes = np.array([20.0, 55.0, 90.0, 200.0])
    assert fit_values(5 - 0.3 * np.log2(sizes), sizes=sizes).forecast.value == pytest.approx(-0.3)


def test_seeds_add_a_t_interval_with_pooled_variance():
    values = [[2.0, 1.6, 1.3, 1.1], [2.2, 1.5, 1.35, 1.0]]
    variance = sum((one - other) ** 2 / 2 for one, other in zip(*values, strict=True)) / 4
    point = fit_values(values, noise=0.0).points[-1]
    assert point.value == pytest.approx(1.05)
    assert (point.high - point.low) / 2 == pytest.approx(stats.t.ppf(0.975, 4) * (variance / 2) ** 0.5, rel=0.05)


def test_a_perfect_score_on_twenty_rows_is_not_certain():
    values_KS = np.array([[0.0, 1.0, 1.0, 1.0]])
    resampled_RKS = np.tile(values_KS, (50, 1, 1))
    fit = widen_curve(fit_curve(SIZES, values_KS, resampled_RKS, mode="max"), "eval.accuracy", resampled_RKS, 20)
    assert fit.points[-1].low == pytest.approx(0.839, abs=1e-3)
    assert [change.low for change in fit.changes] == pytest.approx([0.678, -0.161, -0.161], abs=1e-3)


@pytest.mark.parametrize(
    ("metric", "num_examples", "verdict"),
    [("eval.accuracy", 20, "noisy"), ("eval.accuracy", 2000, "flat"), ("eval.loss", 20, "flat")],
)
def test_a_curve_is_flat_only_if_the_interval_that_it_shows_is(metric, num_examples, verdict):
    values_KS = np.array([[0.9, 0.9, 0.9, 0.9]])
    resampled_RKS = np.tile(values_KS, (50, 1, 1))
    fit = fit_curve(SIZES, values_KS, resampled_RKS, mode="max")
    assert widen_curve(fit, metric, resampled_RKS, num_examples).verdict == verdict
