"""`train.profile`: a PyTorch profiler trace of a few steps, in the run folder. Every rank writes its own."""

from __future__ import annotations

import gzip
import warnings

from torch.profiler import ProfilerActivity, profile, schedule

from lmray.common.heartbeat import HEARTBEAT
from lmray.context import Result, RunContext
from lmray.store.storage.files import write_atomic
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState

WARMUP_STEPS = 2
TRACED_STEPS = 3


def name_trace(rank: int) -> str:
    return f"trace-{rank}.json.gz"


class ProfilerCallback(TrainerCallback):
    """Traces the first steps of an attempt, after those that load kernels and allocate memory if a run of `steps` has
    enough left. A later attempt replaces the trace."""

    def __init__(self, ctx: RunContext, *, steps: int):
        self._ctx = ctx
        self._steps = steps
        self._profiler: profile | None = None

    def on_train_begin(self, state: TrainerState, control: TrainerControl) -> None:
        if (remaining := self._steps - state.step) <= 0:
            return
        skipped = min(WARMUP_STEPS, max(0, remaining - TRACED_STEPS))
        activities = [ProfilerActivity.CPU, *([ProfilerActivity.CUDA] if self._ctx.device.startswith("cuda") else [])]
        with warnings.catch_warnings(action="ignore"):  # about a short run's missing warmup
            steps = schedule(wait=max(0, skipped - 1), warmup=min(1, skipped), active=TRACED_STEPS, repeat=1)
        self._profiler = profile(activities=activities, schedule=steps, on_trace_ready=self._save)
        self._profiler.start()

    def on_step_end(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        if self._profiler is not None and state.step < self._steps:
            self._profiler.step()

    def on_train_end(self, state: TrainerState) -> None:
        if self._profiler is not None:
            self._profiler.stop()
        self._profiler = None

    def on_run_end(self, result: Result | None) -> None:
        """Stops a profiler that an error has left running, without saving its trace: that could fail too, and hide the
        error."""
        profiler = self._profiler
        self._profiler = None
        if profiler is not None:
            profiler.stop()

    def _save(self, profiler: profile) -> None:
        if self._profiler is None:
            return
        local = self._ctx.scratch / "trace.json"
        path = self._ctx.folder / name_trace(self._ctx.rank)
        with HEARTBEAT.suspend("writing the profiler trace"):
            local.parent.mkdir(parents=True, exist_ok=True)
            profiler.export_chrome_trace(str(local))
            content = gzip.compress(local.read_bytes(), compresslevel=1)
            local.unlink()
        self._ctx.retry(f"writing {path}", lambda: write_atomic(path, content), hint=f"{path} needs free disk space")
