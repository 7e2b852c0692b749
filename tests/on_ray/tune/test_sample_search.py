"""A sweep with `search_fraction` searches the rate on a sample, and trains only baseline and winner on all rows."""

from __future__ import annotations

import csv

import pytest
import yaml

from lmray.api.runner import checks
from lmray.config import dump
from lmray.errors import ConfigError, DivergenceError, LmrayError
from lmray.job import load
from lmray.new.sweep import scaffold_sample_search, scaffold_sweep
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.jobs import check_sweep
from lmray.sweep.overview import describe_sweep
from lmray.sweep.record import Trial, read_trials
from lmray.sweep.sample_search import SampleThenFull
from lmray.sweep.trial_jobs import make_trial_job
from lmray.sweep.warm_start import read_start_points
from tests.on_ray.tune.sweeps import STEPS, InProcess
from tests.unit.sweep.conftest import make  # noqa: F401  fixture

# ruff: noqa: F811

RATE = "train.learning_rate"
FRACTION = "data.train_fraction"
LONG = {"train__global_batch_size": 8, "train__max_steps": 2000, "train__learning_rate": 0.005}
"""The rule's rate for an eighth of these steps is twice its rate for all of them."""


@pytest.fixture
def make_sampled(make, monkeypatch):
    def loss_of(job, step):
        """The sample is best at 0.04 and all rows at 0.02. The sample's losses are lower, yet must never win."""
        if job.data.train_fraction < 1:
            return 0.1 + abs(job.train.learning_rate - 0.04)
        return 1 + abs(job.train.learning_rate - 0.02)

    monkeypatch.setattr("tests.on_ray.tune.sweeps.loss_of", loss_of)

    def sweep(job=None, **fields):
        space = {RATE: {"choice": [0.01, 0.02, 0.04, 0.08], "grid": True}}
        return make(LONG | (job or {}), **{"space": space, "search_fraction": 0.125, **fields})

    return sweep


def list_full_rates(job) -> list[float]:
    return [trial.values[RATE] for trial in read_trials(run_folder(job)) if FRACTION not in trial.values]


def test_the_best_rate_is_scaled_trained_on_all_rows_and_registered_after_an_interruption(make_sampled):
    job = make_sampled()

    def interrupt(engine, trial, until):
        if trial == "006":
            raise KeyboardInterrupt

    first = InProcess(job, interrupt)
    with pytest.raises(KeyboardInterrupt):
        first.run()
    assert [len(steps) for steps in first.trained.values()] == [STEPS] * 5  # although the sweep has a scheduler

    second = InProcess(job)
    result = second.run()
    assert list(second.trained) == ["006"] and list_full_rates(job) == [0.005, 0.02]
    assert result.details["values"] == {RATE: 0.02} and result.details["baseline"]["trial"] == "001"
    assert result.artifact is not None and Artifacts(open_store(job.storage)).find(result.artifact)
    best = load(run_folder(job) / "best.yaml")
    assert (best.train.learning_rate, best.train.max_steps, best.data.train_fraction) == (0.02, 2000, 1.0)
    assert any("0.04" in line and "sample" in line for line in describe_sweep(run_folder(job))["answer"])

    later = make_sampled(name="later", search_fraction=None, search={"start_from": job.name})
    assert read_start_points(later) == [{RATE: 0.02}]


def test_the_baseline_is_the_only_full_run_if_the_sample_confirms_its_rate(make_sampled):
    job = make_sampled({"train__learning_rate": 0.019})
    assert InProcess(job).run().details["best"] == "001" and list_full_rates(job) == [0.019]


def test_a_searcher_can_search_the_sample_and_be_extended(make_sampled):
    space = {RATE: {"loguniform": [1e-3, 0.1]}}
    for num_trials, rates in ((3, [0.005, 0.01]), (5, [0.005, 0.01, 0.02])):
        job = make_sampled(space=space, search={"name": "staged", "num_trials": num_trials}, max_concurrent_trials=1)
        InProcess(job).run()
        assert list_full_rates(job) == rates and len(read_trials(run_folder(job))) == num_trials + len(rates)


def test_the_report_warns_if_the_whole_sample_fails(make_sampled):
    def diverge(engine, trial, until):
        if trial != "001":
            raise DivergenceError("the loss", "is nan")

    result = InProcess(make_sampled(), diverge).run()
    assert result.details["best"] == "001" and any("sample" in line for line in result.details["warnings"])


def test_a_trial_on_the_sample_has_a_complete_short_schedule(make_sampled):
    job = make_sampled({"train__warmup_steps": 80, "data__train_fraction": 0.5})
    trial = make_trial_job(job, {RATE: 0.01, FRACTION: 0.0625}, "002")
    assert (trial.train.max_steps, trial.train.warmup_steps, trial.data.train_fraction) == (250, 10, 0.0625)


@pytest.mark.parametrize(
    ("job", "fields", "found"),
    [
        ({}, {"search_fraction": 1}, "search_fraction"),
        ({}, {"space": {RATE: {"choice": [0.1]}, "adapter.r": {"choice": [2, 4]}}}, "adapter.r"),
        ({}, {"objectives": {"model.bytes": "min"}}, "needs a score"),
        ({"method": {"name": "prune", "remaining": 0.8}}, {}, "`prune`"),
    ],
)
def test_what_a_sample_cannot_decide_is_refused(make_sampled, job, fields, found):
    with pytest.raises(ConfigError, match=found):
        make_sampled(job, **fields)


def test_new_sweep_offers_a_sample_for_long_jobs_only(make, tmp_path):
    def find_offer(job) -> str:
        scaffold = scaffold_sweep(job, "job.yaml", name=None, prune=False, budget=None, time=lambda _: 60)
        return "\n".join(scaffold.findings)

    short = make().job
    assert "--sample" not in find_offer(short)
    with pytest.raises(ConfigError, match=r"(?s)--sample.*6 steps"):
        scaffold_sample_search(short, "job.yaml", name=None)

    job = make(LONG).job
    assert all(fact in find_offer(job) for fact in ("--sample", "5.6 full runs", "2.25"))
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(job)))
    (tmp_path / "sweep.yaml").write_text(scaffold_sample_search(job, "job.yaml", name=None).text)
    assert "stop early" not in (tmp_path / "sweep.yaml").read_text()
    sweep = load(tmp_path / "sweep.yaml")
    check_sweep(sweep, run_folder(sweep))
    assert sweep.search_fraction == 0.05 and sweep.space[RATE].choice == (0.0025, 0.005, 0.01, 0.02, 0.04)


@pytest.mark.parametrize("last", ["003", "005"])
def test_a_time_budget_that_ends_the_search_on_the_sample_is_warned_of(make_sampled, last):
    class Timed(InProcess):
        def fit(self, search):
            self.before = lambda engine, trial, until: trial == last and search.stop("time budget")
            super().fit(search)

    job = make_sampled(time_budget_s=60, max_concurrent_trials=1)
    result = Timed(job).run()
    assert result.details["best"] == "001" and "`time_budget_s`" in result.details["warnings"][0]
    assert any("has not ended" in line for line in describe_sweep(run_folder(job))["answer"]) == (last == "003")

    result = InProcess(make_sampled(time_budget_s=120, max_concurrent_trials=1)).run()
    assert result.details["values"] == {RATE: 0.02} and "warnings" not in result.details


@pytest.mark.parametrize(("workers", "runs"), [(1, 2.5), (2, 1.5), (5, 1.125)])
def test_check_counts_short_trials_as_short_and_plans_the_jobs_own_rate(make_sampled, monkeypatch, workers, runs):
    monkeypatch.setattr("lmray.models.precision.measure_flops", lambda *_: 1e9)
    report = checks.check_sweep(make_sampled(max_concurrent_trials=workers), cluster=False, examples=0)
    per_trial = workers * report.value["preflight"]["total_seconds"][1]  # the trials share this machine's cores
    sweep = report.value["sweep"]
    # The few rows of the sample are not as long as the average row.
    assert sweep["expected_seconds"] == pytest.approx(runs * per_trial, rel=0.1)
    assert sweep["worker_hours"] == pytest.approx(2.5 * per_trial / 3600, rel=0.1)
    assert sweep["largest"] == {RATE: 0.005}


def test_the_loss_decides_among_rates_with_the_same_score_on_the_sample(make_sampled):
    job = make_sampled({"evaluate__tasks": ["exact_match"]}, objectives={"eval.exact_match": "max"})
    trials = [Trial("001", {RATE: 0.005}, "unfinished")]
    for number, (rate, loss) in enumerate({0.08: 9.0, 0.01: 3.0, 0.04: 1.0, 0.02: 2.0}.items(), 2):
        metrics = {"eval.exact_match": 0.0, "eval.loss": loss}
        trials.append(Trial(f"00{number}", {RATE: rate, FRACTION: 0.125}, "finished", metrics=metrics))
    assert SampleThenFull(job, lambda trials: None)(trials) == {RATE: 0.02}


def test_the_error_names_the_phase_if_only_trials_on_the_sample_finish(make_sampled):
    def diverge(engine, trial, until):
        if trial in ("001", "006"):
            raise DivergenceError("the loss", "is nan")

    with pytest.raises(LmrayError, match=r"on all rows failed.*is nan"):
        InProcess(make_sampled(), diverge).run()


def test_the_sheet_and_the_console_tell_the_trials_on_the_sample_apart(make_sampled):
    job = make_sampled()
    InProcess(job).run()
    rows = csv.DictReader((run_folder(job) / "trials.csv").read_text().splitlines())
    assert [row[FRACTION] for row in rows] == ["", "", *["0.125"] * 4]  # although their losses are the lowest
    assert describe_sweep(run_folder(job))["space"] == [RATE, FRACTION]
