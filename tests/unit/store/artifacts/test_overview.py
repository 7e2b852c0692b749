from __future__ import annotations

import math

from lmray.store.artifacts.evaluations import Evaluation, Evaluations, Scores
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.artifacts.overview import MAIN_METRICS, MainScore, choose_main_score, find_main_scores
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
