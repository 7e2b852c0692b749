"""Asynchronous checkpoint commits: steps wait only when they must, and nothing is lost."""

from __future__ import annotations

import json
import math
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file

from lmray.context import LocalContext
from lmray.errors import CheckpointError, DivergenceError
from lmray.store.metrics.events import EventLog, read_events
from lmray.store.metrics.save_cost import estimate_save_cost_s
from lmray.store.runs import checkpoints
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.files import verify_manifest, write_json
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.waiting import wait_until
from lmray.train import program
from lmray.train import trainer as loops
from lmray.train.callbacks.base import TrainerState
from lmray.train.guards import loss_monitor
from lmray.train.saving import checkpoint_writer
from lmray.train.saving.checkpoint import save_checkpoint
from lmray.train.saving.checkpoint_writer import CheckpointSnapshot, CheckpointWriter
from lmray.train.step.policy import Policy, StepReport
from tests.support.kills import Killed, file_operations

LONG_S = 60.0
"""Timeout for events that should happen."""
NO_STEP = -9


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(**changes):
        return tiny_job(
            tiny_model, tiny_data, tmp_path / "store", **{"resources": {"async_checkpoints": True}, **changes}
        )

    return make


def saved(job) -> list[int]:
    return [int(path.name.rpartition("-")[2]) for path in list_committed(run_folder(job))]


def threads() -> list[str]:
    """Names of the commit threads."""
    return [one.name for one in threading.enumerate() if one.name.startswith("lmray-commit")]


class Store:
    """Delays the copy of the checkpoint of step `held` until the next checkpoint is due. `log` records the events in
    order."""

    def __init__(self, monkeypatch, *, held: int = NO_STEP):
        self.log: list[str] = []
        self.begun, self.let = threading.Event(), threading.Event()
        copy, report, save = checkpoints.replace_folder, LocalContext.report, loops.save_checkpoint

        def slow(source: Path, target: Path) -> None:
            step = int(target.name.rpartition("-")[2])
            self.log.append(f"copy {step}")
            if step == held:
                self.begun.set()
                assert self.let.wait(LONG_S)
            copy(source, target)
            self.log.append(f"copied {step}")

        def reported(ctx, step, metrics) -> None:
            report(ctx, step, metrics)
            self.log.append(f"step {step}")
            if step == held + 1:
                assert self.begun.wait(LONG_S), "the copy goes on beside the step"
            if step == held + 2:
                self.let.set()

        def snapshot(folder, progress, *rest, **how):
            self.log.append(f"snapshot {progress.step}")
            return save(folder, progress, *rest, **how)

        monkeypatch.setattr(checkpoints, "replace_folder", slow)
        monkeypatch.setattr(LocalContext, "report", reported)
        monkeypatch.setattr(loops, "save_checkpoint", snapshot)


def test_slow_storage_delays_the_next_checkpoint_but_no_step(job, tmp_path, monkeypatch):
    store, one = Store(monkeypatch, held=2), job()
    assert run_here(one, tmp_path / "scratch").status == "succeeded"
    order = {what: place for place, what in enumerate(store.log)}
    assert order["copy 2"] < order["step 4"] < order["copied 2"] < order["snapshot 4"] < order["copy 4"]
    assert order["step 3"] < order["copied 2"] and order["copied 4"] < order["copy 6"]
    assert saved(one) == [4, 6]
    for checkpoint in list_committed(run_folder(one)):
        step = verify_manifest(checkpoint)["step"]
        assert json.loads((checkpoint / "progress.json").read_text(encoding="utf-8"))["step"] == step
        assert checkpoint.name == f"checkpoint-{step:08d}"
    assert not list((tmp_path / "scratch").iterdir()) and threads() == []


def test_a_save_is_timed_from_its_snapshot_to_its_commit(tmp_path, monkeypatch):
    clock = SimpleNamespace(now_s=7.0)
    monkeypatch.setattr(checkpoint_writer, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    context = LocalContext(tmp_path / "run", scratch=tmp_path / "scratch")

    def write_slowly():
        clock.now_s += 30

    with CheckpointWriter(context, is_async=True) as writer:
        state = SimpleNamespace(step=1, run_key="key", monitor={"best_step": None})
        snapshot = CheckpointSnapshot(writer.next_folder(), state, write_slowly, started_s=2.0)
        write_json(snapshot.checkpoint / "progress.json", {})
        writer.submit(snapshot)
    assert estimate_save_cost_s(context.folder) == 35


def test_synchronous_commit_blocks_the_next_step(job, tmp_path, monkeypatch):
    store = Store(monkeypatch)
    run_here(job(resources={}), tmp_path / "scratch")
    order = {what: place for place, what in enumerate(store.log)}
    assert all(order[f"copied {step}"] < order[f"step {step + 1}"] for step in (2, 4))


def test_resume_matches_uninterrupted_run_bit_for_bit(job, tmp_path):
    straight, broken = job(name="straight", resources={}), job(name="broken")
    run_here(straight, tmp_path / "scratch")
    for stop_at in (3, 2, None):
        run_here(broken, tmp_path / "scratch", stop_at=stop_at)
    assert curve(broken) == curve(straight) and saved(broken) == [5, 6], "of the second stop, and of the end"
    first, second = (load_file(run_folder(one) / "adapter/adapter_model.safetensors") for one in (straight, broken))
    assert all((first[name] == second[name]).all() for name in first)


def test_stop_waits_for_the_commit(job, tmp_path, monkeypatch):
    store, one = Store(monkeypatch), job(train__save_steps=100)
    assert run_here(one, tmp_path / "scratch", stop_at=3).status == "stopped"
    assert store.log[-1] == "copied 3" and saved(one) == [3]


def test_best_weights_are_committed_before_their_checkpoint(job, tmp_path, monkeypatch):
    losses = iter([5.0, 4.0, 3.0, 6.0, 7.0, 8.0])
    monkeypatch.setattr(loops, "held_out_loss", lambda *_, **__: next(losses))
    copy, found = checkpoints.replace_folder, []

    def noted(source: Path, target: Path) -> None:
        copy(source, target)
        best = json.loads((target / "progress.json").read_text(encoding="utf-8"))["watch"]["best_step"]
        found.append((best, sorted(path.name for path in target.parent.glob("best-*"))))

    monkeypatch.setattr(checkpoints, "replace_folder", noted)
    one = job(train__eval_steps=1, train__save_steps=1, train__load_best_model_at_end=True)
    assert run_here(one, tmp_path / "scratch").metrics["train.best_step"] == 3
    names = [f"best-{step:08d}" for step in (1, 2, 3)]
    assert found == [(1, names[:1]), (2, names[:2]), (3, names[1:]), (3, names[2:]), (3, names[2:]), (3, names[2:])]
    kept = load_file(run_folder(one) / "adapter/adapter_model.safetensors")
    best = load_file(run_folder(one) / names[2] / "adapter_model.safetensors")
    assert all((kept[name] == best[name]).all() for name in best)


def run_with(patience: Retry, job, scratch: Path):
    return program.train(job, LocalContext(run_folder(job), scratch=scratch, retry=patience))


def full(at: int, monkeypatch) -> None:
    """Makes the storage full from the checkpoint of step `at` on."""
    copy = checkpoints.replace_folder

    def replace(source: Path, target: Path) -> None:
        if int(target.name.rpartition("-")[2]) >= at:
            raise OSError(28, "No space left on device")
        copy(source, target)

    monkeypatch.setattr(checkpoints, "replace_folder", replace)


@pytest.mark.parametrize("at", [4, 6])
def test_full_storage_ends_the_run_and_names_the_last_checkpoint(job, tmp_path, monkeypatch, at):
    one = job()
    with monkeypatch.context() as patch, pytest.raises(CheckpointError, match="No space left") as caught:
        full(at, patch)
        run_with(Retry(total_s=0, log=lambda text: None), one, tmp_path / "scratch")
    assert f"checkpoint-{at - 2:08d} is intact" in str(caught.value) and saved(one)[-1] == at - 2
    assert threads() == [] and not (run_folder(one) / "result.json").exists()
    assert run_here(one, tmp_path / "scratch").status == "succeeded" and saved(one) == [4, 6]
    assert [event["step"] for event in read_events(run_folder(one) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]


def test_storage_that_recovers_loses_nothing(job, tmp_path, monkeypatch):
    copy, messages = checkpoints.replace_folder, []

    def replace(source: Path, target: Path) -> None:
        if not messages:
            raise OSError(28, "No space left on device")
        copy(source, target)

    monkeypatch.setattr(checkpoints, "replace_folder", replace)
    one = job()
    result = run_with(Retry(log=messages.append, sleep=lambda _: None), one, tmp_path / "scratch")
    assert result.status == "succeeded" and saved(one) == [4, 6] and len(messages) == 2


def test_divergence_waits_for_the_commit_in_flight(job, tmp_path, monkeypatch):
    store, real, write = Store(monkeypatch, held=2), Policy.step, loss_monitor.write_json

    def step(self, batches, **given):
        report = real(self, batches, **given)
        return StepReport(math.nan, 1.0, 1, 1) if given["step"] == 3 else report

    def diverged(path: Path, value: object) -> None:
        assert store.begun.wait(LONG_S) and saved(one) == []
        write(path, value)
        store.let.set()

    monkeypatch.setattr(Policy, "step", step)
    monkeypatch.setattr(loss_monitor, "write_json", diverged)
    one = job()
    with pytest.raises(DivergenceError):
        run_here(one, tmp_path / "scratch")
    assert saved(one) == [2] and threads() == []


@pytest.fixture
def messages() -> list[str]:
    return []


@pytest.fixture
def ctx(tmp_path, messages) -> LocalContext:
    return LocalContext(tmp_path / "run", scratch=tmp_path / "scratch", retry=Retry(total_s=0, log=messages.append))


def snapshot(folder: Path, step: int) -> CheckpointSnapshot:
    write_json(folder / "checkpoint" / "progress.json", {"step": step})
    return CheckpointSnapshot(folder, TrainerState("key", step, 0, 0.0, {"best_step": None}))


def six_steps(folder: Path, scratch: Path, *, beside: bool) -> None:
    """Reports and commits steps as the trainer does, without a model, resuming the run in `folder`."""
    ctx = LocalContext(folder, scratch=scratch)
    last = ctx.resume_from()
    done = verify_manifest(last)["step"] if last else 0
    ctx.begin_attempt(done)
    with CheckpointWriter(ctx, is_async=beside) as commits:
        for step in range(done + 1, 7):
            ctx.report(step, {"train.loss": 1.0})
            commits.submit(snapshot(commits.next_folder(), step))


def assert_intact(folder: Path) -> None:
    """Asserts that the run in `folder` looks as if it had never been killed."""
    events = read_events(folder / "events.jsonl")
    assert [event["step"] for event in events] == [1, 2, 3, 4, 5, 6], "neither a gap nor a step twice"
    assert [path.name for path in list_committed(folder)] == ["checkpoint-00000005", "checkpoint-00000006"]
    assert [int(json.loads((path / "progress.json").read_text())["step"]) for path in list_committed(folder)] == [5, 6]
    assert {path.name for path in folder.iterdir()} <= {
        "attempts.json",
        "commits.json",
        "events.jsonl",
        "checkpoint-00000005",
        "checkpoint-00000006",
    }


@pytest.mark.parametrize("beside", [False, True], ids=["between steps", "beside steps"])
def test_a_kill_before_any_file_operation_of_a_commit_loses_nothing(tmp_path, beside):
    """Covers every operation: renaming a checkpoint, writing events, and removing old checkpoints."""
    seen = file_operations(tmp_path / "whole", lambda: six_steps(tmp_path / "whole", tmp_path / "a", beside=beside))
    assert_intact(tmp_path / "whole")
    assert len(seen) > 40, "few operations were heard: the test says little"
    for kill in range(1, len(seen) + 1):
        folder, scratch = tmp_path / f"kill{kill}", tmp_path / f"scratch{kill}"
        run = partial(six_steps, folder, scratch, beside=beside)
        try:
            with pytest.raises(Killed):
                file_operations(folder, run, kill_at=kill)
            run()
            assert_intact(folder)
        except BaseException as error:
            error.add_note(f"killed at {seen[kill - 1]}, operation {kill}")
            raise


def test_commit_error_is_raised_at_the_next_poll(ctx, monkeypatch):
    full(2, monkeypatch)
    with CheckpointWriter(ctx, is_async=True) as one:
        one.poll()
        one.submit(snapshot(one.next_folder(), 1))
        one.wait()
        one.submit(snapshot(one.next_folder(), 2))
        with pytest.raises(CheckpointError, match="checkpoint-00000001 is intact"):
            wait_until(one.poll, "the error")
        one.poll()
    assert [path.name for path in list_committed(ctx.folder)] == ["checkpoint-00000001"]


def test_earlier_error_wins_and_the_lost_checkpoint_is_logged(ctx, messages, monkeypatch):
    full(1, monkeypatch)
    with pytest.raises(ZeroDivisionError), CheckpointWriter(ctx, is_async=True) as one:
        one.submit(snapshot(one.next_folder(), 1))
        raise ZeroDivisionError
    assert "was not committed" in messages[-1] and "No space left" in messages[-1]
    assert threads() == []


def test_full_scratch_folder_is_named(ctx, monkeypatch):
    def no_space(*_: object, **__: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("lmray.context.write_manifest", no_space)
    with (
        pytest.raises(CheckpointError, match="there is no checkpoint yet") as caught,
        CheckpointWriter(ctx, is_async=True) as one,
    ):
        one.submit(snapshot(one.next_folder(), 1))
    assert f"{ctx.scratch} needs space" in str(caught.value) and not list(ctx.folder.glob("checkpoint-*"))


def test_events_are_flushed_before_their_checkpoint(job, tmp_path, monkeypatch):
    copy, flush, durable = checkpoints.replace_folder, EventLog.flush, list[bool]()

    def flushed(log, **given) -> None:
        flush(log, **given)
        durable.append(given.get("durable", False))

    def replace(source: Path, target: Path) -> None:
        step = int(target.name.rpartition("-")[2])
        lines = [event["step"] for event in read_events(target.parent / "events.jsonl")]
        assert lines[:step] == list(range(1, step + 1)) and sum(durable) == step // 2
        copy(source, target)

    monkeypatch.setattr(EventLog, "flush", flushed)
    monkeypatch.setattr(checkpoints, "replace_folder", replace)
    assert run_here(job(), tmp_path / "scratch").status == "succeeded"


def save_as(ctx, placed, patience: Retry, folder: Path) -> None:
    adapter = SimpleNamespace(resume_state=lambda model: {})
    write = partial(patience, "writing it", hint="")
    save_checkpoint(folder, TrainerState("key", 1, 0, 0.0), placed, adapter, ctx, write=write)


@pytest.mark.parametrize(("alone", "ranks", "times"), [(True, 2, 2), (False, 1, 2), (False, 2, 1)])
def test_collective_save_is_not_retried_by_one_rank(tmp_path, alone, ranks, times):
    calls = list[Path]()

    def save(folder: Path) -> None:
        calls.append(folder)
        if len(calls) == 1:
            raise OSError(28, "No space left on device")

    placed = SimpleNamespace(is_replicated=True, saves_independently=alone, save=save, model=None)
    ctx = SimpleNamespace(rank=0, world_size=ranks)
    patience = Retry(log=lambda text: None, sleep=lambda _: None)
    if times == 1:
        with pytest.raises(OSError, match="No space left"):
            save_as(ctx, placed, patience, tmp_path / "part")
    else:
        save_as(ctx, placed, patience, tmp_path / "part")
        assert (tmp_path / "part" / "progress.json").is_file()
    assert len(calls) == times


def test_failed_local_write_is_retried_without_a_collective(tmp_path, monkeypatch):
    met, messages = list[Path](), list[str]()

    def full_once(path: Path, value: object) -> None:
        if not messages:
            raise OSError(28, "No space left on device")
        write_json(path, value)

    monkeypatch.setattr("lmray.train.saving.checkpoint.write_json", full_once)
    placed = SimpleNamespace(is_replicated=True, saves_independently=False, save=met.append, model=None)
    ctx = SimpleNamespace(rank=0, world_size=2)
    save_as(ctx, placed, Retry(log=messages.append, sleep=lambda _: None), tmp_path / "part")
    assert met == [tmp_path / "part"] and (tmp_path / "part" / "progress.json").is_file() and len(messages) == 2


def test_commit_error_is_raised_instead_of_starting_the_next_commit(ctx, monkeypatch):
    full(1, monkeypatch)
    with CheckpointWriter(ctx, is_async=True) as one:
        one.submit(snapshot(one.next_folder(), 1))
        with pytest.raises(CheckpointError, match=r"checkpoint-00000001: failed .*No space left"):
            one.submit(snapshot(one.next_folder(), 2))
        one.wait()


@pytest.mark.parametrize(("interval_s", "saved"), [(250, [4, 6]), (None, [6])])
def test_checkpoints_are_also_due_by_time(tiny_model, tiny_data, tmp_path, monkeypatch, interval_s, saved):
    """Each step takes 100 s, so the interval has passed when the fourth begins."""
    steps, step = [], Policy.step
    monkeypatch.setattr(Policy, "step", lambda *given, **options: (steps.append(1), step(*given, **options))[1])
    monkeypatch.setattr(loops, "InterruptCheck", partial(loops.InterruptCheck, clock=lambda: 100.0 * len(steps)))
    job = tiny_job(tiny_model, tiny_data, tmp_path, train__save_steps=1000, train__save_interval_s=interval_s)
    run_here(job, tmp_path / "scratch")
    assert sorted(int(path.name[-8:]) for path in run_folder(job).glob("checkpoint-*")) == saved
    assert run_here(job.changed({"train.save_interval_s": 5}), tmp_path / "scratch").status == "already-done"
