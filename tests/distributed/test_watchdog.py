"""A hung rank ends all ranks, each with a stack dump, and the run resumes from its checkpoint."""

from __future__ import annotations

import ctypes
import os
import threading
from pathlib import Path

import pytest

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.methods import sft
from lmray.context import Result
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.guards import watchdog as hang
from lmray.train.program import train
from tests.support.ranks import collect_outcomes, train_ranks
from tests.support.torchrun import torchrun_context

sft_loss = sft.sft_loss


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(timeout_s: float | None, workers: int = 2, **changes):
        changes = {"resources": {"workers": workers, "step_timeout_s": timeout_s}, "train__save_steps": 2, **changes}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)

    return make


HANGS, look = threading.Event(), hang.Watchdog.poll


def hang_forever(model, batch):
    if HEARTBEAT.step == 4:
        HANGS.set()
        threading.Event().wait()
    return sft_loss(model, batch)


def detect_hang(watchdog: hang.Watchdog) -> str | None:
    """Reports a hang exactly when the rank hangs, independent of this machine's speed."""
    if HANGS.is_set():
        watchdog.timeout_s = 1.0
    return look(watchdog)


def _hanging(rank: int, job) -> Result:
    hang.MAX_POLL_INTERVAL_S = 0.5
    if rank == 1:
        sft.sft_loss, hang.Watchdog.poll = hang_forever, detect_hang
    with torchrun_context(run_folder(job)) as ctx:
        return train(job, ctx)


@pytest.mark.parametrize("sharding", [pytest.param("ddp", marks=pytest.mark.slow), "fsdp2"])
def test_hung_rank_ends_all_with_stack_dumps_and_the_run_resumes(job, tmp_path, sharding):
    one = job(120.0, sharding=sharding)
    found = collect_outcomes(2, _hanging, one)
    assert [str(end) for end in found] == [f"exit code {hang.EXIT_HUNG}"] * 2
    folder = run_folder(one)
    waiting, hanging = ((folder / f"stacks-{rank}.txt").read_text(encoding="utf-8") for rank in (0, 1))
    assert hanging.startswith("rank 1 of 2 at step 4, micro-batch 1 of 1: ") and "in hang_forever" in hanging
    assert waiting.startswith("rank 0 of 2 at step 4, ") and "in hang_forever" not in waiting
    assert "torch/distributed" in waiting, "it waits in a collective"
    assert [path.name for path in list_committed(folder)] == ["checkpoint-00000002"]
    again = one.changed({"sharding": "single", "resources.workers": 1, "resources.step_timeout_s": None})
    straight = again.model_copy(update={"name": "straight"}).changed({"train.per_device_train_batch_size": 8})
    run_here(straight, tmp_path / "scratch")
    assert train_ranks(again).status == "succeeded"
    assert curve(again) == pytest.approx(curve(straight), abs=1e-5)
    assert not hang.list_stack_dumps(folder) and (folder / "earlier-stacks-1.txt").is_file()
    events = read_events(folder / "events.jsonl")
    assert [(event["step"], event["attempt"], event["world_size"]) for event in events] == [
        *((step, 1, 2) for step in (1, 2)),
        *((step, 2, 1) for step in (3, 4, 5, 6)),
    ]
    assert [event["step"] for event in events if event.get("replayed")] == [3]
    assert [event["train.samples"] for event in events] == [8, 16, 24, 32, 40, 48]
    assert [attempt.reported for attempt in read_attempts(folder)] == [0, 3]


def hold_the_gil(model, batch):
    """Blocks without releasing the GIL, as an extension might."""
    ctypes.PyDLL(None).sleep(1000)


def _holding(rank: int, job, log: Path) -> None:
    os.dup2(os.open(log, os.O_CREAT | os.O_WRONLY), 2)
    sft.sft_loss, hang.GRACE_S = hold_the_gil, 1.0
    with torchrun_context(run_folder(job)) as ctx:
        train(job, ctx)


@pytest.mark.slow  # the test above covers a hung rank
def test_process_that_holds_the_gil_ends_with_a_stack_dump(job, tmp_path):
    (end,) = collect_outcomes(1, _holding, job(6.0, 1), tmp_path / "stderr")
    assert str(end) == "exit code 1"
    assert "in hold_the_gil" in (tmp_path / "stderr").read_text(encoding="utf-8")
