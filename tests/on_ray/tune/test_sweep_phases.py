"""`prune_after_tuning` with fake training: time budgets, retries, and sweeps that start from it."""

from __future__ import annotations

import json

import pytest

from lmray.errors import LmrayError
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.overview import describe_sweep
from lmray.sweep.record import mark_failed, read_trials
from lmray.sweep.search import SearchState
from lmray.sweep.step import advance_trial
from lmray.sweep.tune_then_prune import TuneThenPrune
from lmray.sweep.warm_start import read_start_points
from tests.on_ray.tune.sweeps import InProcess
from tests.unit.sweep.conftest import make  # noqa: F401  fixture
from tests.unit.sweep.test_tune_then_prune import RATE, SIZE, make_phased  # noqa: F401  fixture

# ruff: noqa: F811


class Budgeted(InProcess):
    """Its time budget ends with the trial `last`."""

    def __init__(self, job, last):
        super().__init__(job)
        self.last = last

    def fit(self, search):
        self.search = search
        super().fit(search)

    def _train(self, job, place, until):
        super()._train(job, place, until)
        if place.endswith(self.last):
            self.search.stop("time budget")


def test_a_budget_may_cut_recoveries_but_no_sizes(make_phased, make):
    space = {RATE: {"choice": [0.01, 0.03]}, SIZE: {"choice": [0.8, 0.6]}}
    job = make_phased(space=space, time_budget_s=1000, max_concurrent_trials=1, scheduler="none")
    with pytest.raises(LmrayError, match=r"(?s)before method.remaining=0.6 had been tried.*same command"):
        Budgeted(job, "003").run()
    folder = run_folder(job)
    assert not (folder / "result.json").exists()
    assert json.loads((folder / "sweep.json").read_bytes())["artifact"] is None

    engine = Budgeted(job, "004")
    result = engine.run()
    assert list(engine.trained) == ["004"] and Artifacts(open_store(job.storage)).find(result.artifact)
    assert any(line.startswith("Not recovered") and SIZE in line for line in describe_sweep(folder)["answer"])

    # Both tuning trials are points to start from, and no pruned one is.
    space = {RATE: {"loguniform": [1e-4, 0.1]}, "train.max_steps": {"integer": [1, 8]}}
    search = {"start_from": job.name, "num_trials": 16}
    later = make({"train__learning_rate": 1e-3}, name="later", space=space, search=search)
    assert read_start_points(later) == [{RATE: rate, "train.max_steps": 4} for rate in (0.03, 0.01)]


def test_pruning_waits_for_a_tuning_trial_that_is_retried(make_phased):
    job = make_phased(scheduler="none")
    engine = InProcess(job)
    search = SearchState(job, TuneThenPrune(job, engine.make_proposer(print), print), log=print, on_change=len)
    first = search.next_trial()
    second = search.next_trial()
    mark_failed(run_folder(job) / "trials" / second.id, "the bucket timed out", is_final=False)
    search.record_failure(second.id, is_oom=False, is_last=False)
    search.record_report(first.id, advance_trial(job, first.id, 0, engine._train))
    assert search.next_trial() is None and len(read_trials(run_folder(job))) == 2


def test_the_searcher_sees_a_trial_that_is_being_replayed_as_finished(make):
    InProcess(make(search={"num_trials": 1}, scheduler="none")).run()
    states = []
    job = make(search={"num_trials": 2}, scheduler="none")
    search = SearchState(job, lambda trials: states.extend(one.state for one in trials), log=print, on_change=len)
    assert search.next_trial().id == "001" and search.next_trial() is None
    assert states == ["finished"]


def test_a_rung_reports_every_objective(make):
    job = make(objectives={"model.parameters": "min", "eval.loss": "min"})
    trial = SearchState(job, lambda trials: {RATE: 0.03}, log=print, on_change=len).next_trial()
    report = advance_trial(job, trial.id, 0, InProcess(job)._train)
    assert report["state"] == "running" and report["eval.loss"] > 0 and "model.parameters" in report
