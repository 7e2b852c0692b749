"""Canary rollback rule and traffic split."""

from __future__ import annotations

import dataclasses
import math
import random
import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmray.scheduling.canary import Moments, RollbackRule, VersionStats, find_rollback_reason, routes_to_canary

RULE = RollbackRule(min_requests=50)


def tally(
    seed: int, *, count: int = 400, error_rate: float = 0.01, seconds: float = 0.2, score: float = 0.8
) -> VersionStats:
    """Statistics of requests sampled with these rates."""
    draw, found = random.Random(seed), VersionStats()
    for _ in range(count):
        if draw.random() < error_rate:
            found = found.with_failure()
        else:
            found = found.with_success(seconds * math.exp(draw.gauss(0, 0.5))).with_score(draw.gauss(score, 0.2))
    return found


@given(st.lists(st.floats(-1e3, 1e3), min_size=2, max_size=50))
def test_moments_are_mean_and_variance_of_the_mean(values):
    found = Moments()
    for value in values:
        found = found.add(value)
    assert found.mean == pytest.approx(statistics.fmean(values), abs=1e-6)
    assert found.variance_of_mean == pytest.approx(statistics.variance(values) / len(values), rel=1e-4, abs=1e-4)


@pytest.mark.parametrize(
    ("worse", "found"),
    [
        ({"error_rate": 0.2}, "errors: "),
        ({"seconds": 0.6}, "TTFT 0."),
        ({"score": 0.5}, "score 0."),
    ],
)
def test_worse_canary_is_rolled_back_with_the_metric_named(worse, found):
    assert find_rollback_reason(RULE, tally(1), tally(2, **worse)).startswith(found)


def test_equal_or_better_canary_is_rarely_rolled_back():
    objections = [find_rollback_reason(RULE, tally(seed), tally(seed + 1000, count=60)) for seed in range(100)]
    assert sum(one is not None for one in objections) <= 2
    assert find_rollback_reason(RULE, tally(1), tally(2, error_rate=0.0, seconds=0.05, score=0.95)) is None


@pytest.mark.parametrize("few", [{"count": 49}, {"count": 0}])
def test_no_rollback_below_min_requests(few):
    bad = {"error_rate": 1.0}
    assert find_rollback_reason(RULE, tally(1), tally(2, **bad, **few)) is None
    assert find_rollback_reason(RULE, tally(1, **few), tally(2, **bad)) is None


@pytest.mark.parametrize(
    ("answered", "lost", "taken_back"),
    [
        (0, 3, True),
        (0, 2, False),  # not significant
        (20, 4, True),
        (300, 3, False),  # within the margin
        (300, 30, True),
    ],
)
def test_canary_that_loses_requests_is_rolled_back_early(answered, lost, taken_back):
    canary = dataclasses.replace(tally(2, count=answered, error_rate=0.0), lost=lost)
    told = find_rollback_reason(RULE, VersionStats(), canary)
    assert (told is not None) == taken_back
    assert told is None or told.startswith(f"no response to {lost} of {lost + answered} requests")


def test_summary_has_counts_and_means():
    summary = VersionStats().with_success(0.5).with_success(0.5).with_failure().with_score(1.0).summary()
    assert summary == {
        "requests": 3,
        "errors": 1,
        "lost": 0,
        "first_token_s": pytest.approx(0.5),
        "scores": 1,
        "score": 1.0,
    }
    assert VersionStats().summary()["first_token_s"] is None


@given(st.text(), st.floats(0, 1), st.floats(0, 1))
def test_key_stays_in_a_growing_share(key, one, other):
    small, large = sorted((one, other))
    assert routes_to_canary(key, small) <= routes_to_canary(key, large)
    assert not routes_to_canary(key, 0.0) and routes_to_canary(key, 1.0)


def test_traffic_split_matches_the_share():
    assert sum(routes_to_canary(f"key {index}", 0.1) for index in range(10_000)) == pytest.approx(1000, abs=120)
