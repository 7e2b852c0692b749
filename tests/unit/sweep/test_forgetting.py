"""A sweep says what its pruned winner has forgotten, or that nothing measured it."""

from __future__ import annotations

import math
import re

import pytest

from lmray.store.storage.store import run_folder
from lmray.sweep.answer import describe_forgetting, list_findings
from lmray.sweep.record import Trial, read_trials
from tests.support.sweeps import SerialEngine

RATE = "train.learning_rate"
SIZE = "method.remaining"
RETENTION = "eval.retention_loss"
PRUNE = {"name": "prune", "remaining": 0.8, "multiple_of": 8}
SPACE = {RATE: {"choice": [0.01, 0.03]}, SIZE: {"choice": [1.0, 0.6]}}


def make_trial(name: str, values: dict, loss: float, retention: float | None = None) -> Trial:
    measured = {} if retention is None else {RETENTION: retention}
    return Trial(name, values, "finished", {"eval.loss": loss, **measured})


def test_the_findings_name_the_task_if_nothing_measured_it(make):
    trials = [make_trial("001", {SIZE: 1.0}, 2.0), make_trial("002", {SIZE: 0.6}, 1.0)]
    (note,) = [note for note in list_findings(make({"method": PRUNE}, space=SPACE), trials) if "forget" in note]
    assert "002" in note and "job.evaluate.tasks" in note and f"extra_metrics: [{RETENTION}]" in note

    has_task = make({"method": PRUNE, "evaluate__tasks": ["retention"]}, space=SPACE)
    assert "job.evaluate.tasks" not in describe_forgetting(has_task, trials, trials[1])[0]


def test_a_dense_winner_gets_no_note(make):
    winner = make_trial("001", {SIZE: 1.0}, 1.0)
    assert describe_forgetting(make({"method": PRUNE}, space=SPACE), [winner], winner) == []
    assert describe_forgetting(make(), [], make_trial("001", {RATE: 0.01}, 1.0)) == []


def test_the_winner_is_compared_with_the_best_dense_trial(make):
    job = make({"method": PRUNE}, space=SPACE)
    winner = make_trial("003", {SIZE: 0.6}, 1.0, 4.0)
    dense = [make_trial("001", {SIZE: 1.0}, 1.5, 9.0), make_trial("002", {SIZE: 1.0}, 1.2, 3.0)]
    (note,) = describe_forgetting(job, [*dense, winner], winner)
    assert "trial 002" in note and "2.72 times" in note

    (note,) = describe_forgetting(job, [winner], winner)
    assert "times" not in note and f"{SIZE}: 1.0" in note


def test_the_winner_is_compared_with_the_trial_that_it_was_pruned_from(make):
    job = make({"method": PRUNE}, space=SPACE, prune_after_tuning=True)
    tuned = [make_trial("001", {RATE: 0.01}, 1.5, 3.0), make_trial("003", {RATE: 0.03}, 1.2, 9.0)]
    winner = make_trial("002", {RATE: 0.01, SIZE: 0.6, "model.source": "artifact:dense@0123"}, 1.0, 4.0)
    assert "trial 001" in describe_forgetting(job, [*tuned, winner], winner)[0]


@pytest.mark.slow
def test_the_report_has_the_ratio_with_its_interval(make):
    changes = {"method": PRUNE, "train__max_steps": 2, "evaluate__tasks": [{"name": "retention", "max_sequences": 6}]}
    job = make(changes, space={SIZE: {"choice": [0.6]}}, prune_after_tuning=True, extra_metrics=[RETENTION])
    result = SerialEngine(job).run()

    page = (run_folder(job) / "report.html").read_text(encoding="utf-8")
    (numbers,) = re.findall(r"([\d.]+) times the perplexity \(([\d.]+) to ([\d.]+)\)", page)
    ratio, low, high = map(float, numbers)
    losses = {trial.id: trial.metrics[RETENTION] for trial in read_trials(run_folder(job))}
    assert ratio == pytest.approx(math.exp(losses[result.details["best"]] - losses["001"]), abs=0.01)
    assert low <= ratio <= high
