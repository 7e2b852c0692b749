"""`search.start_from` carries a learning rate over by the rule of the defaults."""

from __future__ import annotations

import pytest

from lmray.context import Result
from lmray.job.stored import write_stored_job
from lmray.store.storage.files import write_json
from lmray.store.storage.store import run_folder
from lmray.sweep.record import open_trial
from lmray.sweep.warm_start import read_start_points
from lmray.train.planning.plan import make_plan

RATE = "train.learning_rate"
SHORT = {"train__global_batch_size": 8, "train__max_steps": 250}
"""2,000 examples, for which the rule chooses 1e-3."""
LONG = {"train__global_batch_size": 8, "train__max_steps": 2000}
"""Eight times as many, and so half the rate."""


def finish(sweep, *, data=None, model=None) -> None:
    """Stores `sweep` with one finished trial at the rate 4e-3. `data` and `model` change the facts of its plan."""
    folder = run_folder(sweep)
    run = folder / "trials" / "001"
    write_stored_job(folder, sweep)
    open_trial(run, {RATE: 4e-3})
    write_json(run / "result.json", Result("succeeded", str(run), metrics={"eval.loss": 1.0}).to_json())

    plan = make_plan(sweep.job).to_json()
    write_json(run / "plan.json", {"data": plan["data"] | (data or {}), "model": plan["model"] | (model or {})})


def start(make, job, rates=None) -> float:
    space = {RATE: rates or {"loguniform": [1e-4, 0.1]}}
    (point,) = read_start_points(make(job, name="later", space=space, search={"start_from": "first"}))
    return point[RATE]


def test_a_longer_job_starts_at_a_lower_rate_within_its_space(make):
    finish(make(SHORT, name="first"))
    assert start(make, SHORT) == 4e-3
    assert start(make, LONG) == 2e-3
    assert start(make, LONG, {"choice": [1.5e-3, 4e-3, 0.01]}) == 1.5e-3


@pytest.mark.parametrize(
    "facts", [{"data": {"rows": 16_000, "train_examples": 16_000}}, {"model": {"parameters": 8_000_000_000}}]
)
def test_the_earlier_data_and_model_are_those_of_the_stored_plan(make, facts):
    job = {"train__global_batch_size": 8, "train__max_steps": None, "train__num_train_epochs": 1}
    finish(make(job, name="first"), **facts)
    assert start(make, job) == 8e-3


def test_the_rate_is_copied_where_the_rule_cannot_compare_the_jobs(make):
    first = make(SHORT, name="first")
    finish(first)
    assert start(make, LONG | {"train__optim": "sgd"}) == 4e-3

    (run_folder(first) / "trials" / "001" / "plan.json").unlink()
    assert start(make, LONG) == 4e-3
