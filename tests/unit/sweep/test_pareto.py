"""Pareto front, constraints, and the choice of the best trial."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as some

from lmray.job import SweepJob
from lmray.sweep.pareto import (
    compute_violation,
    filter_eligible,
    find_least_violating,
    find_pareto_front,
    pick_best,
    rank_trials,
)
from lmray.sweep.record import Trial

TWO = {"eval.loss": "min", "model.parameters": "min"}


def trial(id, loss, size, state="finished", **facts):
    return Trial(id, {}, state, {"eval.loss": loss, "model.parameters": size}, **facts)


POINTS = (trial("small", 4.0, 10), trial("knee", 1.5, 20), trial("large", 1.0, 100), trial("bad", 4.5, 50))


def ids(trials):
    return [one.id for one in trials]


def test_front_holds_non_dominated_trials(make):
    assert ids(find_pareto_front(make(objectives=TWO), POINTS)) == ["large", "knee", "small"]
    assert ids(find_pareto_front(make(), POINTS)) == ["large"]
    twins = (trial("a", 1.0, 5), trial("b", 1.0, 5))
    assert ids(find_pareto_front(make(objectives=TWO), twins)) == ["a"], "one of two that are equal"


@given(some.lists(some.tuples(some.integers(0, 9), some.integers(0, 9)), min_size=1, max_size=12))
def test_every_trial_is_on_front_or_dominated(make_two, points):
    trials = [trial(str(place), float(loss), size) for place, (loss, size) in enumerate(points)]
    good = find_pareto_front(make_two, trials)
    assert good
    for one in trials:
        own = one.metrics
        beaten = any(all(other.metrics[name] <= own[name] for name in TWO) for other in good if other is not one)
        assert (one in good) != beaten


@pytest.fixture(scope="module")
def make_two():
    return SweepJob.model_construct(objectives=TWO)


@pytest.mark.parametrize(
    ("pick", "expected"),
    [
        ("knee", "knee"),
        ({"within": 0.0}, "large"),
        ({"within": 0.5}, "knee"),
        ({"within": 5.0}, "small"),
        ({"weights": {"eval.loss": 1.0}}, "large"),
        ({"weights": {"model.parameters": 1.0}}, "small"),
        ({"weights": {"eval.loss": 1.0, "model.parameters": 1.0}}, "knee"),
    ],
)
def test_pick_selects_from_front(make, pick, expected):
    assert pick_best(make(objectives=TWO, pick=pick), POINTS).id == expected


def test_objective_can_be_maximized(make):
    job = make(objectives={"model.parameters": "max", "eval.loss": "min"})
    assert ids(find_pareto_front(job, POINTS)) == ["large"] and pick_best(job, ()) is None


def test_constraints_exclude_violating_trials(make):
    job = make(objectives=TWO, constraints={"model.parameters": "<= 15", "eval.loss": "< 3.9"})
    assert filter_eligible(job, POINTS) == [] and pick_best(job, POINTS) is None
    assert find_least_violating(job, POINTS).id == "small" and 0 < compute_violation(
        job, POINTS[0]
    ) < compute_violation(job, POINTS[1])
    assert compute_violation(job, Trial("x", {}, "finished", {"eval.loss": 1.0})) == float("inf"), "not measured"


def test_trials_are_ranked_from_best_to_failed(make):
    job = make(objectives=TWO)
    others = (
        trial("far", 9.0, 1, "stopped", step=8),
        trial("near", 1.0, 1, "stopped", step=4),
        Trial("oom", {}, "oom"),
        Trial("dead", {}, "failed"),
        Trial("now", {}, "unfinished"),
        trial("nan", float("nan"), 1),
    )
    expected = ["knee", "large", "small", "bad", "nan", "far", "near", "now", "oom", "dead"]
    assert ids(rank_trials(job, (*others, *POINTS))) == expected


def test_a_tied_trial_that_is_dearer_than_the_leader_does_not_win(make):
    job = make(objectives={"eval.loss": "min", "model.bytes": "min"}, pick="tied")
    names = ("eval.loss", "model.bytes", "model.trainable_parameters")
    rows = (("leader", (1, 100, 8), True), ("untied", (1, 100, 4), False), ("dearer", (1.005, 200, 2), True))
    trials = [Trial(id, {}, "finished", dict(zip(names, row, strict=True)), is_tied=tied) for id, row, tied in rows]
    assert pick_best(job, trials).id == "leader"
