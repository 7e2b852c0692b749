"""Commits checkpoints from a rank's scratch folder to the run's storage. Runs on every rank.

All ranks take a snapshot between two steps, in host memory if they can; a thread on each writes and commits it while
training continues. At most one commit is in flight: the next commit, the end of the run, a stop and an error all wait
for it.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle
from pathlib import Path

import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.context import RunContext
from lmray.store.metrics.save_cost import record_commit
from lmray.store.runs.written import remove_subfolder
from lmray.store.storage.files import replace_folder
from lmray.store.upgrade.formats import with_format
from lmray.train.callbacks.base import TrainerState


@dataclass(frozen=True)
class CheckpointSnapshot:
    """One rank's local copy of a step."""

    folder: Path
    """Holds this rank's part of the checkpoint in `checkpoint/`. On rank 0, `best/` holds the step's weights if it is
    the best so far and `load_best_model_at_end` is set."""
    state: TrainerState
    finish: Callable[[], object] = lambda: None
    """Returns once what is still in host memory is in `folder`."""
    started_s: float = field(default_factory=time.monotonic)
    """When the rank began to take the snapshot."""

    @property
    def checkpoint(self) -> Path:
        return self.folder / "checkpoint"

    @property
    def best(self) -> Path:
        return self.folder / "best"


def get_best_folder(folder: Path, step: int | None) -> Path:
    """The folder for the weights of the best `step` of the run in `folder`; for None, one that never exists."""
    return folder / f"best-{step or 0:08d}"


class CheckpointWriter:
    """Commits snapshots, in the background if `is_async`. Its thread ends with the `with` block. A failed commit raises
    on all ranks together: in `poll` once rank 0 knows of it, in `submit`, or at the end of the block."""

    def __init__(self, ctx: RunContext, *, is_async: bool):
        self._ctx = ctx
        self._is_async = is_async
        self._snapshots = ctx.scratch / "snapshots"
        self._folders = cycle(self._snapshots / str(turn) for turn in range(2 if is_async else 1))
        # A new thread defaults to GPU 0, where its first CUDA call would take memory from another rank.
        set_device = partial(torch.cuda.set_device, ctx.device) if ctx.device.startswith("cuda") else None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="lmray-commit", initializer=set_device)
        self._in_flight: Future[None] | None = None

    def __enter__(self) -> CheckpointWriter:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if error is None:
                self.wait()
            elif self._in_flight is not None and (failure := self._in_flight.exception()) is not None:
                self._ctx.retry.log(f"warning: the last checkpoint was not committed: {failure}")
        finally:
            self._thread.shutdown()
            shutil.rmtree(self._snapshots, ignore_errors=True)

    @property
    def is_busy(self) -> bool:
        """Whether a commit was in flight at the last `poll`. The same on all ranks."""
        return self._in_flight is not None

    def next_folder(self) -> Path:
        """The folder for the next snapshot, which is never that of the commit in flight."""
        return next(self._folders)

    def submit(self, snapshot: CheckpointSnapshot) -> None:
        """Commits `snapshot` as soon as the previous commit is done. Raises that commit's error."""
        snapshot_s = time.monotonic() - snapshot.started_s
        self.wait()
        self._in_flight = self._thread.submit(self._commit, snapshot, snapshot_s)
        if not self._is_async:
            self.wait()

    def poll(self) -> None:
        """Raises the error of the commit in flight, if it has failed. Collective."""
        if self._in_flight is not None and self._ctx.broadcast_from_rank0(self._in_flight.done):
            self.wait()

    def wait(self) -> None:
        """Waits for the commit in flight, and raises its error."""
        if self._in_flight is None:
            return
        with HEARTBEAT.suspend("committing a checkpoint"):
            self._in_flight.exception()  # waits; if this is interrupted, the commit stays in flight
        done = self._in_flight
        self._in_flight = None
        done.result()

    def _commit(self, snapshot: CheckpointSnapshot, snapshot_s: float) -> None:
        started_s = time.monotonic()
        ctx = self._ctx
        state = snapshot.state
        best = get_best_folder(ctx.folder, state.monitor["best_step"])

        def commit_best() -> None:
            # Before the checkpoint that refers to it, so that a committed checkpoint's best weights always exist.
            if snapshot.best.is_dir():
                replace_folder(snapshot.best, best)

        facts = with_format({"run_key": state.run_key})
        ctx.commit(state.step, snapshot.checkpoint, finish=snapshot.finish, before=commit_best, **facts)
        if ctx.rank == 0:
            record_commit(ctx.folder, snapshot_s + time.monotonic() - started_s, world_size=ctx.world_size)
            # Only after the commit: until then, a resume may return to a step with an older best.
            for older in ctx.folder.glob("best-*"):
                if older != best and older.name.removeprefix("best-").isdigit():
                    with suppress(OSError):  # the next commit tries again
                        remove_subfolder(older)
        shutil.rmtree(snapshot.folder, ignore_errors=True)
