"""Trainer callbacks: the order of hooks, control flags, and state across a resume."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import torch

from lmray.context import LocalContext
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, tiny_job
from lmray.train import trainer
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.guards import interrupts
from lmray.train.program import train
from tests.support.stops import check_interrupts_always, stop_within_step


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    settings = {"train__max_steps": 4, "train__save_steps": 2, "train__eval_steps": 2, "evaluate": {"tasks": []}}
    return tiny_job(tiny_model, tiny_data, tmp_path / "store", **settings)


@pytest.fixture
def run(job, tmp_path):
    def run(*callbacks, until=None, stop=lambda: False):
        ctx = LocalContext(run_folder(job), scratch=tmp_path / "scratch", stop=stop)
        return train(job, ctx, callbacks=callbacks, until=until)

    return run


class Recorder(TrainerCallback):
    """Appends `(name, hook, step or status)` to `calls` for every hook."""

    def __init__(self, calls: list, name: str = "only"):
        def record(hook: str):
            return lambda first, *_: calls.append((name, hook, getattr(first, "step", getattr(first, "status", first))))

        for hook in dir(TrainerCallback):
            if hook.startswith("on_"):
                setattr(self, hook, record(hook.removeprefix("on_")))


class StepCounter(TrainerCallback):
    def __init__(self, increment: int):
        self.increment, self.total, self.steps = increment, torch.zeros(()), []

    def on_step_end(self, state, metrics, control):
        self.total += self.increment
        self.steps.append(state.step)
        metrics[f"total_{self.increment}"] = float(self.total)

    def state_dict(self):
        return {"total": self.total, "steps": self.steps}

    def load_state_dict(self, state_dict):
        self.total, self.steps = state_dict["total"], state_dict["steps"]


def test_hooks_run_in_order_for_one_callback_after_the_other(run):
    calls = []
    run(Recorder(calls, "first"), Recorder(calls, "second"))
    plain = ["step_begin", "optimizer_step", "step_end", "log"]
    evaluated = ["step_begin", "optimizer_step", "step_end", "evaluate", "log", "save"]
    steps = [(hook, step) for step in (1, 2, 3, 4) for hook in (plain if step % 2 else evaluated)]
    expected = [("train_begin", 0), *steps, ("train_end", 4), ("run_end", "succeeded")]
    assert calls == [(name, *call) for call in expected for name in ("first", "second")]


def test_state_of_two_callbacks_of_one_class_survives_a_resume(run, job):
    assert run(StepCounter(1), StepCounter(10), until=3).status == "stopped"
    resumed, calls = StepCounter(1), []
    assert run(resumed, StepCounter(10), Recorder(calls)).status == "succeeded"
    assert calls[0] == ("only", "train_begin", 3) and resumed.steps == [1, 2, 3, 4]
    assert curve(job, "total_1") == [1, 2, 3, 4] and curve(job, "total_10") == [10, 20, 30, 40]


def test_stateless_callbacks_leave_the_checkpoint_format_unchanged(run, job):
    run(TrainerCallback())
    checkpoint = run_folder(job) / "checkpoint-00000004"
    assert not list(checkpoint.glob("callback-*"))
    stored = json.loads((checkpoint / "progress.json").read_text(encoding="utf-8"))
    assert set(stored) == {"format", "run_key", "step", "samples", "seconds", "watch", "owed", "warnings"}


def test_control_flags_save_and_stop(run, job):
    class SaveThenStop(TrainerCallback):
        def on_step_end(self, state, metrics, control):
            control.should_save |= state.step == 1
            control.should_stop |= state.step == 3

    calls = []
    result = run(SaveThenStop(), Recorder(calls))
    assert result.status == "succeeded" and result.metrics["train.steps"] == len(curve(job)) == 3
    assert [step for _, hook, step in calls if hook == "save"] == [1, 2, 3]
    assert [step for _, hook, step in calls if hook == "evaluate"] == [2, 3]


def test_aborted_step_gets_no_update_hooks(run, monkeypatch):
    for name in ("FIRST_POLL_S", "POLL_INTERVAL_S"):
        monkeypatch.setattr(interrupts, name, getattr(interrupts, name))
    check_interrupts_always()
    calls = []
    assert run(Recorder(calls), stop=stop_within_step(2, 1)).status == "stopped"
    last = [("step_begin", 2), ("step_abort", 2), ("save", 1), ("train_end", 1), ("run_end", "stopped")]
    assert [call[1:] for call in calls[-5:]] == last


def test_an_error_skips_on_train_end_but_not_on_run_end(run):
    class Failing(TrainerCallback):
        def on_step_begin(self, step):
            raise KeyError(step)

    calls = []
    with pytest.raises(KeyError):
        run(Failing(), Recorder(calls))
    assert [call[1:] for call in calls] == [("train_begin", 0), ("run_end", None)]


def test_the_trainer_knows_no_callback_by_name():
    source = Path(trainer.__file__).read_text(encoding="utf-8")
    assert not re.findall(r"companion|search|settled|round|prun|rollout|early.?stop|track", source, re.IGNORECASE)
