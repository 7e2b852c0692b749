"""The intervals and the test of groups, against SciPy and in simulations."""

import numpy as np
import pytest
from scipy import stats

from lmray.evaluate.group_scores import Grouping, RowScores
from lmray.evaluate.group_statistics import (
    Sample,
    compute_p_value,
    estimate_change,
    estimate_score,
    find_worse_groups,
)

NUM_LABELS = 77


def make_sample(sums, counts=None):
    counts = np.ones(len(sums)) if counts is None else counts
    return Sample.from_scores(RowScores(np.arange(len(sums)), sums, counts))


def make_grouping(sizes):
    return Grouping("label", [f"label {index}" for index in range(len(sizes))], np.repeat(range(len(sizes)), sizes))


def test_right_or_wrong_scores_get_the_exact_sign_test():
    gains_N = np.array([-1] * 9 + [1] * 2 + [0] * 20)
    assert compute_p_value(gains_N) == pytest.approx(stats.binomtest(2, 11, alternative="less").pvalue)
    assert compute_p_value(-gains_N) == 1


@pytest.mark.parametrize("missed_gain", [4.0, 6.0])
def test_other_scores_get_the_chance_of_a_gain_under_random_weights(missed_gain):
    generator = np.random.default_rng(0)
    gains_N = generator.normal(-0.6, 1, 20)
    with_missed = np.append(gains_N, max(missed_gain, gains_N.max()))
    expected = np.mean(generator.exponential(size=(100_000, 21)) @ with_missed >= 0)
    assert compute_p_value(gains_N, missed_gain) == pytest.approx(expected, rel=0.1)


def test_a_loss_gets_t_intervals_that_reach_further_into_a_long_tail():
    old_N = np.linspace(2, 6, 30)
    new_N = 1.2 * old_N
    new = make_sample(new_N)
    change = estimate_change(new, make_sample(old_N))
    assert (change.low, change.high) == pytest.approx(stats.ttest_rel(new_N, old_N).confidence_interval())
    score = estimate_score(new)
    low, high = stats.ttest_1samp(new_N, 0).confidence_interval()
    assert (score.low, score.high) == pytest.approx((low, high + (high - score.value) ** 2 / score.value))

    skewed = estimate_score(make_sample(np.exp(old_N)))
    plain = stats.ttest_1samp(np.exp(old_N), 0).confidence_interval()
    assert skewed.low == pytest.approx(plain.low) and skewed.high > 1.02 * plain.high


def test_the_interval_of_a_loss_weighs_rows_by_their_tokens_as_a_bootstrap_does():
    generator = np.random.default_rng(0)
    tokens_N = generator.integers(1, 100, 400)
    sums_N = tokens_N * generator.gamma(4, size=400)
    indices_RN = generator.integers(0, 400, (2000, 400))
    draws_R = sums_N[indices_RN].sum(1) / tokens_N[indices_RN].sum(1)
    score = estimate_score(make_sample(sums_N, tokens_N))
    assert score.value == pytest.approx(sums_N.sum() / tokens_N.sum())
    assert score.high - score.low == pytest.approx(np.ptp(np.quantile(draws_R, (0.025, 0.975))), rel=0.1)


def test_rows_that_agree_claim_no_certainty():
    right = make_sample([1, 1, 1])
    assert estimate_score(right).low < 0.5
    change = estimate_change(right, right)
    assert change.low < 0 < change.high
    assert estimate_score(make_sample([2.5], [3])).low is None
    assert compute_p_value(np.full(3, -0.25), 0.25) == 1 / 8


def test_rounding_is_no_change():
    old_N = np.linspace(-3, -2.9999, 100)
    for factor, is_worse in ((1 + 1e-7, False), (1.01, True)):
        test = find_worse_groups(make_sample(old_N * factor), make_sample(old_N), [make_grouping([100])], better="max")
        assert bool(test.worse) == is_worse


@pytest.mark.parametrize(
    ("better", "old", "new", "num_rows", "is_worse"),
    [
        ("max", 0.9, 0.88, 100, False),
        ("max", 0.9, 0.88, 300, True),
        ("max", 0.9, 0.3, 10, True),
        ("min", 0.1, 0.3, 100, False),
        ("min", 1.0, 1.2, 300, True),
        ("min", 1.0, 8.0, 10, True),
        ("min", 100.0, 101.0, 300, False),
    ],
)
def test_a_steady_loss_is_harm_only_if_unseen_gains_cannot_outweigh_it(better, old, new, num_rows, is_worse):
    """The first is no harm if one row in 46 goes from 0 to 0.9, and a ninth of the samples lack such a row."""
    samples = (make_sample(np.full(num_rows, score)) for score in (new, old))
    assert bool(find_worse_groups(*samples, [make_grouping([num_rows])], better=better).worse) == is_worse


def test_a_steady_gain_in_a_graded_score_allows_for_an_outright_failure():
    old_N = np.linspace(0.7, 0.9, 20)
    change = estimate_change(make_sample(1.05 * old_N), make_sample(old_N))
    assert change.low == pytest.approx(0.04 * 0.839 - 0.161, abs=1e-3)


@pytest.mark.parametrize("num_groups", [5, 10])
def test_many_small_losses_and_a_few_large_gains_are_no_harm(num_groups):
    """The t-test fails a fifth of these samples and more."""
    generator = np.random.default_rng(0)
    groupings = [make_grouping([30] * num_groups)]
    old_N = np.full(30 * num_groups, 5.0)
    num_failed = 0
    for _ in range(80):
        new_N = old_N + 0.1 - (generator.random(len(old_N)) < 0.1) + generator.normal(0, 0.02, len(old_N))
        num_failed += bool(find_worse_groups(make_sample(new_N), make_sample(old_N), groupings, better="min").worse)
    assert num_failed <= 0.025 * 80


@pytest.mark.parametrize(("harmed", "harm"), [(0, 0.5), (1, 3.0)])
def test_rows_of_another_length_hide_no_harm(harmed, harm):
    grouping = make_grouping([30, 30])
    tokens_N = np.repeat([500, 1], 30)
    old_N = 2.0 * tokens_N
    noise_N = np.random.default_rng(0).normal(size=60) * 0.5 * np.sqrt(tokens_N)
    new_N = old_N + noise_N + harm * tokens_N * (grouping.groups == harmed)
    test = find_worse_groups(make_sample(new_N, tokens_N), make_sample(old_N, tokens_N), [grouping], better="min")
    assert [group.name for group in test.worse] == [f"label {harmed}"]


def test_only_groups_that_can_fail_count_in_the_correction():
    sizes = [6] + [2] * 76
    old = make_sample([1] * sum(sizes))
    test = find_worse_groups(make_sample([0] * sum(sizes)), old, [make_grouping(sizes)], better="max")
    assert (test.num_tested, test.min_rows, len(test.too_small)) == (1, 6, 76)
    assert [group.name for group in test.worse] == ["label 0"]


def test_a_row_that_one_model_has_no_score_for_is_left_out_for_both():
    old = Sample.from_scores(RowScores(range(8), [0, 0, 1, 1, 1, 1, 1, 1], [1] * 8))
    new = Sample.from_scores(RowScores(range(2, 9), [0, 0, 0, 0, 0, 0, 1], [1] * 7))
    (worse,) = find_worse_groups(new, old, [make_grouping([9])], better="max").worse
    assert (worse.num_rows, worse.old, worse.new) == (6, 1, 0)


def draw_scores(kind, generator, difficulty_N, tokens_N):
    """One model's scores. Both models find the same rows hard, as real models do."""
    if kind == "accuracy":
        return make_sample(generator.random(len(difficulty_N)) > difficulty_N)
    if kind == "f1":  # most rows score 0 or 1
        return make_sample(generator.binomial(2, 1 - difficulty_N) / 2)
    return make_sample(tokens_N * difficulty_N * generator.lognormal(0, 1, len(tokens_N)), tokens_N)


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["accuracy", "f1", "loss"])
def test_equally_good_models_rarely_fail_in_any_of_77_groups(kind):
    generator = np.random.default_rng(0)
    sizes = generator.integers(2, 80, NUM_LABELS)
    groupings = [make_grouping(sizes)]
    num_trials = 200
    num_failed = 0
    for _ in range(num_trials):
        difficulty_N = generator.beta(1, 2, sizes.sum())
        tokens_N = generator.integers(1, 100, sizes.sum())
        old = draw_scores(kind, generator, difficulty_N, tokens_N)
        new = draw_scores(kind, generator, difficulty_N, tokens_N)
        num_failed += bool(find_worse_groups(new, old, groupings, better="min" if kind == "loss" else "max").worse)
    assert num_failed <= 0.05 * num_trials


@pytest.mark.integration
def test_one_damaged_group_of_77_is_found_while_the_score_of_all_rows_rises():
    generator = np.random.default_rng(0)
    grouping = make_grouping([40] * NUM_LABELS)
    num_trials = 100
    num_found = 0
    for _ in range(num_trials):
        old = make_sample(generator.random(40 * NUM_LABELS) < 0.8)
        new = make_sample(generator.random(40 * NUM_LABELS) < np.where(grouping.groups == 5, 0.2, 0.87))
        assert new.value > old.value
        num_found += [group.name for group in find_worse_groups(new, old, [grouping], better="max").worse] == [
            "label 5"
        ]
    assert num_found >= 0.9 * num_trials


def test_the_interval_of_a_loss_ends_at_zero_but_not_that_of_a_signed_reward():
    group = np.arange(3)
    assert estimate_score(make_sample([0.1, 0.1, 4.0, 2.0]).take(group)).low == 0
    assert estimate_score(make_sample([0.1, 0.1, 4.0, -2.0]).take(group)).low < 0
