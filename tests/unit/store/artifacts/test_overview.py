from __future__ import annotations

import math
from dataclasses import replace

import pytest

from lmray.store.artifacts.evaluations import Evaluation, Evaluations, Scores
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.artifacts.overview import (
    MAIN_METRICS,
    MAX_EVALUATIONS,
    MainScore,
    choose_main_score,
    compare_main_scores,
    find_main_scores,
)
from lmray.store.metrics.names import is_metric
from lmray.store.storage.store import open_store
from lmray.teams.console.routes import API
from tests.support.owners import add_run, add_version
from tests.unit.teams.console.views import connect_views


def test_the_main_score_is_a_finite_one_of_the_tuned_model():
    assert all(map(is_metric, MAIN_METRICS))
    assert choose_main_score(Scores({"eval.loss": 2.0, "eval.accuracy": 0.0})) == MainScore("eval.accuracy", 0.0)
    assert choose_main_score(Scores({"eval.loss": 2.0, "eval.accuracy": math.nan})) == MainScore("eval.loss", 2.0)
    assert choose_main_score(Scores({"train.loss": 2.0, "base.accuracy": 0.5})) is None


def test_a_version_without_a_score_has_that_of_its_latest_evaluation(tmp_path):
    store = open_store()
    trained = add_version(store, tmp_path, "ann", metrics={"eval.loss": 1.0})
    imported = add_version(store, tmp_path, "ann")
    unscored = add_version(store, tmp_path, "ann")
    store.put("artifacts/faq/evaluations/0.json", b"corrupt")
    for version, loss in ((imported, 2.0), (imported, 3.0), (trained, 4.0)):
        Evaluations(store).add(Evaluation(version.ref, "rows", {"eval.loss": loss}, "run"))

    scores = find_main_scores(store, [trained, imported, unscored])

    assert [score and score.value for score in scores.values()] == [1.0, 3.0, None]


@pytest.fixture
def rivals(tmp_path):
    """Two versions, and a function that records a score of one of them."""
    store = open_store()
    old, new = (add_version(store, tmp_path, "ann") for _ in range(2))
    clock = iter(range(1000))

    def add(version, value, rows, *, metric="eval.accuracy", margin=0.05, **fields):
        intervals = {metric: {"low": value - margin, "high": value + margin}}
        evaluation = Evaluation(version.ref, "", {metric: value}, "", digests={metric: rows}, intervals=intervals)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("time.time", lambda: float(next(clock)))
            Evaluations(store).add(replace(evaluation, **fields))
        return compare_main_scores(store, old, new)

    return old, new, add


@pytest.mark.parametrize(
    ("metric", "value", "is_worse"),
    [("eval.accuracy", 0.7, True), ("eval.accuracy", 0.74, False), ("eval.loss", 0.9, True), ("eval.loss", 0.7, False)],
)
def test_a_version_is_worse_only_beyond_the_interval_of_the_difference(rivals, metric, value, is_worse):
    old, new, add = rivals
    add(old, 0.8, "rows", metric=metric)
    assert add(new, value, "rows", metric=metric).is_worse == is_worse


def test_a_paired_interval_is_preferred_and_outlasts_the_checks_of_production(rivals):
    old, new, add = rivals
    add(new, 0.77, "rows", differences={old.ref: {"eval.accuracy": {"low": -0.05, "high": -0.01}}})
    add(new, 0.77, "rows", differences={old.ref: {"eval.accuracy": {"low": -0.1, "high": 0.04}}})
    for _ in range(MAX_EVALUATIONS + 1):
        change = add(old, 0.8, "rows")
    assert change.is_worse and change.interval == (-0.05, -0.01)


def test_a_comparison_outlasts_the_checks_of_both_versions_on_other_rows(rivals):
    old, new, add = rivals
    add(old, 0.8, "rows")
    add(new, 0.5, "rows", differences={old.ref: {"eval.accuracy": {"delta": -0.3, "low": -0.4, "high": -0.2}}})
    for _ in range(MAX_EVALUATIONS):
        add(old, 0.9, "traffic of production")
        change = add(new, 0.9, "traffic of staging")
    assert change.is_worse and change.old.value == pytest.approx(0.8)


def test_only_scores_of_the_same_quantization_are_paired(rivals):
    old, new, add = rivals
    add(old, 0.9, "rows", is_unquantized=True)
    add(old, 0.5, "rows", asked="nf4")
    assert not add(new, 0.7, "rows", asked="int8").is_comparable
    assert add(new, 0.7, "rows", asked="nf4").old.value == 0.5
    add(new, 0.7, "rows", is_unquantized=True)
    assert add(old, 0.5, "rows", asked="fp4").is_worse


def test_an_evaluation_that_does_not_tell_its_quantization_is_paired_with_one_of_the_same_settings(rivals):
    old, new, add = rivals
    add(old, 0.9, "rows", asked="nightly")  # as lmray 0.5.0 has recorded it
    assert add(new, 0.7, "rows", asked="nightly", is_unquantized=True).is_comparable


@pytest.mark.parametrize("better", ["min", "max"])
def test_a_plugins_main_score_is_compared_in_its_direction(rivals, better):
    old, new, add = rivals
    add(old, 0.9, "rows", metric="eval.rhyme")
    add(new, 0.5, "rows", metric="eval.rhyme")
    change = compare_main_scores(open_store(), old, replace(new, origin={"plugin_score": {"eval.rhyme": better}}))
    assert change.is_comparable and change.is_worse == (better == "max")


def test_the_newest_fair_comparison_decides(rivals):
    old, new, add = rivals
    add(old, 0.9, "first")
    assert add(new, 0.5, "first").is_worse

    add(old, 2.0, "second", metric="eval.loss")
    assert add(new, 1.0, "second", metric="eval.loss").is_worse, "a loss does not undo the task's score"
    add(old, 0.5, "trained")
    assert add(new, 1.0, "trained", metrics={"eval.accuracy": 1.0, "data.seen_rows": 9}).is_worse

    add(old, 0.5, "third")
    change = add(new, 0.7, "third")
    assert (change.old.value, change.new.value, change.is_worse) == (0.5, 0.7, False)

    add(old, 1.0, "fourth", metric="eval.loss")
    change = add(new, 2.0, "fourth", metric="eval.loss")
    assert (change.new.metric, change.is_worse) == ("eval.loss", False)


def test_a_few_rows_or_a_lesser_score_do_not_undo_a_worse_score(rivals):
    old, new, add = rivals
    add(old, 0.9, "many")
    add(new, 0.6, "many")

    add(old, 0.5, "text", metric="eval.f1")
    assert add(new, 0.5, "text", metric="eval.f1").is_worse
    add(old, 0.75, "few", margin=0.25)
    change = add(new, 0.5, "few", margin=0.25)
    assert (change.new.value, change.is_worse) == (0.6, True)

    add(old, 0.8, "enough", margin=0.1)
    assert not add(new, 0.8, "enough", margin=0.1).is_worse


def test_the_console_has_owners_scores_and_endpoints(tmp_path):
    store = open_store()
    version = add_version(store, tmp_path, "user:ann", metrics={"eval.accuracy": 0.9})
    LeaseHolder(store, "desk", "gateway").hold([version.ref])
    add_run(store, "first", "user:ann")
    add_run(store, "second", "user:bob")
    client = connect_views(store)

    (row,) = client.get(f"{API}/registry").json()["data"][0]["versions"]
    assert (row["owner"], row["score"]["value"], row["endpoints"]) == ("user:ann", 0.9, ["desk"])
    (run,) = client.get(f"{API}/runs?search=bob").json()["data"]
    assert (run["name"], run["owner"]) == ("second", "user:bob")
