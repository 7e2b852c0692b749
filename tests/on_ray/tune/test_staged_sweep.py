"""Sweeps with `staged`, sizes, seeds and an earlier sweep; and the same parts in a user's own Tuner."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray import tune

import lmray
from lmray.errors import ConfigError, DivergenceError
from lmray.sweep.record import read_trials
from lmray.sweep.rungs import count_steps_to_size
from tests.on_ray.tune.sweeps import STEPS, InProcess, TuneTrial
from tests.unit.sweep.conftest import make  # noqa: F401  fixture

# ruff: noqa: F811

RANK, RATE, SIZE = "adapter.r", "train.learning_rate", "method.remaining"
FRONT = {"eval.loss": "min", "model.parameters": "min"}


def read(job):
    return read_trials(Path(job.storage) / "runs" / job.name)


def test_an_extended_sweep_has_the_trials_of_a_longer_one(make):
    short, extended, whole = (
        make(name=name, search={"name": "staged", "num_trials": count}, max_concurrent_trials=1)
        for name, count in (("a", 3), ("a", 6), ("b", 6))
    )
    for job in (short, extended, whole):
        InProcess(job).run()
    assert [trial.values for trial in read(extended)] == [trial.values for trial in read(whole)]


def test_trials_stop_early_beside_a_size_and_at_once_if_they_diverge(make):
    def diverge(engine, trial, until):
        calls.append(trial)
        if trial == "003":
            raise DivergenceError("run", "the loss is nan")

    job, calls = make(objectives=FRONT, search={"name": "random", "num_trials": 12}), []
    InProcess(job, diverge).run()
    trials = read(job)
    assert calls.count("003") == 1 and sum(trial.step for trial in trials) < 0.7 * 12 * STEPS
    assert {trial.values[RANK] for trial in trials if trial.state == "finished"} == {2, 4}


def test_a_trial_competes_with_its_own_size_and_with_smaller_ones(make):
    job = make({"method": {"name": "atp", "search": "joint"}, "train__max_steps": 100}).job
    scheduler = lmray.SizeScheduler(job, grace_steps=10)

    def continues(size, loss, step=40):
        trial = TuneTrial(f"{size}-{loss}", {SIZE: size, RANK: round(10 * loss) if loss < 9 else 1})
        scheduler.on_trial_add(None, trial)
        return scheduler.on_trial_result(None, trial, {"step": step, "eval.loss": loss}) == "CONTINUE"

    assert continues(0.9, 1.0) and continues(0.5, 2.0), "a larger model is no rival"
    assert not continues(0.5, 2.5) and not continues(0.7, 2.1) and continues(0.6, 2.02)
    assert continues(0.5, 5.0, step=20), "before ATP meets its budget"
    assert not continues(0.5, float("nan"), step=20)
    assert count_steps_to_size(job, {"method.schedule": "progressive"}) == 50


def test_finalists_are_trained_with_other_seeds_before_the_pick(make, monkeypatch):
    def loss_of(job, step):
        is_lucky = job.train.learning_rate == 0.02 and job.train.seed == seed
        return 0.5 if is_lucky else {0.01: 2.0, 0.02: 1.5, 0.04: 1.0, 0.08: 3.0}[job.train.learning_rate]

    monkeypatch.setattr("tests.on_ray.tune.sweeps.loss_of", loss_of)
    options = {"space": {RATE: {"choice": [0.01, 0.02, 0.04, 0.08]}}, "scheduler": "none"}
    seed = make().job.train.seed
    assert InProcess(make(**options)).run().details["values"] == {RATE: 0.02}
    engine = InProcess(make(**options, confirm_seeds=2))
    result = engine.run()
    assert result.details["values"] == {RATE: 0.04} and result.details["trials"] == 4
    assert len(engine.trained) == 6 and all(len(steps) == STEPS for steps in engine.trained.values())
    again = InProcess(make(**options, confirm_seeds=3))
    again.run()
    assert len(again.trained) == 3


def test_a_sweep_starts_from_an_earlier_ones_best(make):
    best = InProcess(make(name="first", search="staged")).run().details["values"]
    space = {RANK: {"choice": [8, 16]}, RATE: {"loguniform": [1e-4, 1.0]}}
    job = make(
        {"train__learning_rate": 1e-4}, space=space, search={"name": "staged", "start_from": "first", "num_trials": 4}
    )
    InProcess(job).run()
    rates = [trial.values[RATE] for trial in read(job)]
    assert read(job)[1].values == {RANK: 8, RATE: best[RATE]} and rates[0] == 1e-4 and min(rates[2:]) >= best[RATE] / 4
    with pytest.raises(ConfigError, match=r"search\.start_from.*`frist`"):
        InProcess(make(name="other", search={"start_from": "frist"})).run()


@pytest.mark.slow
def test_searcher_and_scheduler_run_in_a_users_tuner(ray_cluster, make, tmp_path):
    job = make({"train__learning_rate": 0.001}).job
    config = tune.TuneConfig(
        metric="eval.loss",
        mode="min",
        num_samples=4,
        search_alg=lmray.StagedSearcher(job, num_trials=4),
        scheduler=lmray.SizeScheduler(job, grace_steps=2),
        max_concurrent_trials=1,
        reuse_actors=True,
    )
    space = {RATE: tune.loguniform(1e-4, 1e-1), RANK: tune.choice([2, 4])}
    run_config = tune.RunConfig(storage_path=str(tmp_path / "tune"), verbose=0)
    grid = tune.Tuner(
        lmray.trainable(job, report_steps=2), param_space=space, tune_config=config, run_config=run_config
    ).fit()
    assert not grid.errors and sorted(result.config[RATE] for result in grid) == [0.001, 0.002, 0.004, 0.008]
