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
    old = make_sample([1] * 9 + [0] * 2 + [1] * 20)
    new = make_sample([0] * 9 + [1] * 2 + [1] * 20)
    assert compute_p_value(new, old, better="max") == pytest.approx(stats.binomtest(2, 11, alternative="less").pvalue)
    assert compute_p_value(new, old, better="min") == 1


def test_a_loss_gets_the_paired_t_test_and_t_intervals():
    generator = np.random.default_rng(0)
    old_N = generator.gamma(4, size=30)
    new_N = old_N + generator.normal(0.2, 0.5, size=30)
    new = make_sample(new_N)
    old = make_sample(old_N)
    expected = stats.ttest_rel(new_N, old_N, alternative="greater").pvalue
    assert compute_p_value(new, old, better="min") == pytest.approx(expected)

    change = estimate_change(new, old)
    assert (change.low, change.high) == pytest.approx(stats.ttest_rel(new_N, old_N).confidence_interval())
    score = estimate_score(new)
    assert (score.low, score.high) == pytest.approx(stats.ttest_1samp(new_N, 0).confidence_interval())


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
    assert compute_p_value(make_sample([0.5] * 3), make_sample([0.75] * 3), better="max") == 1 / 8


def test_rounding_is_no_change():
    old_N = np.linspace(2, 3, 100)
    assert compute_p_value(make_sample(old_N * (1 + 1e-7)), make_sample(old_N), better="min") == 1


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
