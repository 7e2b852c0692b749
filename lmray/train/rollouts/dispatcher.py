"""Sampling on rollout workers, as the trainer's ranks see it. Runs on every rank.

Rank 0 alone talks to the workers: it sends one adapter with all requests for it, from a background thread, so that
training may go on meanwhile. A checkpoint holds the adapter of a round in flight, as its own weights are newer.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.context import RemoteSampler, Result, RunContext
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.guards.interrupts import StepAbortedError

POLL_S = 1.0
MAX_CONCURRENT_TASKS = 2
"""The next round is queued behind the current one, so that a worker that finishes early does not idle."""


@dataclass
class _Task:
    """The completions to sample with one adapter. Only rank 0 has the adapter's files and a `future`."""

    adapter: Path
    step: int
    """Optimizer steps that the adapter has been trained for."""
    future: Future[list[Any]] | None = None
    num_requests: int = 0
    num_done: int = 0


class RolloutDispatcher(TrainerCallback):
    """Submits sampling tasks to the rollout workers, and waits for them. A task is known by its label."""

    def __init__(self, sampler: RemoteSampler, ctx: RunContext):
        self._sampler = sampler
        self._ctx = ctx
        self._tasks: dict[str, _Task] = {}
        self._executor = ThreadPoolExecutor(MAX_CONCURRENT_TASKS, thread_name_prefix="lmray-rollouts")
        self._step = 0
        self._is_closed = False
        self.last_metrics: dict[str, float] = {}  # of the last task that was waited for

    def submit(
        self, label: str, save_adapter: Callable[[Path], None], make_requests: Callable[[], Sequence[Any]]
    ) -> None:
        """Starts the task unless it is running, with the adapter that a checkpoint held for it or else the current one.
        `save_adapter` is called on all ranks, `make_requests` on rank 0. Collective."""
        with self._ctx.sync_errors():
            if label not in self._tasks:
                HEARTBEAT.beat("saving the adapter for rollout workers")
                save_adapter(self._add_task(label, self._step).adapter)
            task = self._tasks[label]
            if self._ctx.rank == 0 and task.future is None:
                requests = make_requests()
                task.num_requests = len(requests)
                progress = partial(self._record_progress, task)
                task.future = self._executor.submit(self._sampler, task.adapter, requests, progress)

    def wait(self, label: str) -> list[Any]:
        """The task's completions or episodes; none on the other ranks. Raises the workers' errors, and
        StepAbortedError on a stop request, on every rank. Collective."""
        task = self._tasks[label]
        started = time.perf_counter()
        with HEARTBEAT.suspend("waiting for rollout workers"):
            while (status := self._ctx.broadcast_from_rank0(partial(self._poll, label))) == "running":
                pass  # one short broadcast after another: none can time out, however long sampling takes
        if status == "stopped":
            raise StepAbortedError("stop")
        self.discard(label)
        waited_s = time.perf_counter() - started
        self.last_metrics = {"train.staleness": self._step - task.step, "train.rollout_wait_seconds": waited_s}
        return task.future.result() if task.future else []

    def discard(self, label: str) -> None:
        """Forgets a task that is not running, and deletes its adapter."""
        if (task := self._tasks.pop(label, None)) is not None:
            shutil.rmtree(task.adapter, ignore_errors=True)

    def _add_task(self, label: str, step: int) -> _Task:
        self._tasks[label] = _Task(self._ctx.scratch / "rollouts" / label, step)
        return self._tasks[label]

    def _record_progress(self, task: _Task, num_done: int) -> None:
        task.num_done = num_done
        if self._is_closed:
            raise CancelledError  # ends the thread's wait for the workers

    def _poll(self, label: str) -> str:
        task = self._tasks[label]
        assert task.future is not None
        if wait([task.future], timeout=POLL_S).done:
            task.future.result()  # raises the workers' error
            return "done"
        self._ctx.report_progress(f"completions for {label}", task.num_done, task.num_requests)
        return "stopped" if self._ctx.is_stop_requested() else "running"

    def on_train_begin(self, state: TrainerState, control: TrainerControl) -> None:
        self._step = state.step

    def on_step_end(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        self._step = state.step
        running = [task for task in self._tasks.values() if task.future and not task.future.done()]
        metrics["train.rollouts_in_flight"] = sum(task.num_requests - task.num_done for task in running)

    def state_dict(self) -> dict[str, Any]:
        """Each task whose adapter is older than the checkpoint: its step as `LABEL`, its files as `LABEL/NAME`."""
        state: dict[str, Any] = {}
        for label, task in self._tasks.items():
            if task.step < self._step and self._ctx.rank == 0:
                state[label] = task.step
                for path in task.adapter.iterdir():
                    state[f"{label}/{path.name}"] = torch.from_numpy(np.fromfile(path, dtype=np.uint8))
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        for key, value in sorted(state_dict.items()):
            label, _, name = key.partition("/")
            if not name:
                self._add_task(label, value).adapter.mkdir(parents=True, exist_ok=True)
            elif self._ctx.rank == 0:
                value.numpy().tofile(self._tasks[label].adapter / name)

    def on_run_end(self, result: Result | None) -> None:
        self._is_closed = True
        self._executor.shutdown(cancel_futures=True)
