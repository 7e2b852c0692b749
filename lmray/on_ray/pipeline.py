"""Runs a pipeline from this process, which needs no Ray itself: each step runs in a process of its own, as `lmray run`
runs its job, on the cluster that RAY_ADDRESS names, else on this machine.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch

from lmray.context import Result
from lmray.job import Job, PipelineJob
from lmray.launcher.resources import cores_here
from lmray.launcher.run import run
from lmray.launcher.spawn import in_named_process
from lmray.launcher.supervisor import signals_given
from lmray.pipeline.capacity import Share, fits, share_of
from lmray.pipeline.graph import graph_lines
from lmray.pipeline.program import Surroundings
from lmray.pipeline.program import pipeline as pipeline_program
from lmray.programs import placed_here
from lmray.runs.storage import run_home
from lmray.storage.files import check_writable
from lmray.storage.retry import Patience, log_line


def pipeline(job: PipelineJob, *, progress: bool = True) -> Result:
    """Runs `job`; the same job goes on where an earlier attempt stopped. The first SIGINT or SIGTERM asks the steps
    that run to save and end, the second ends them at once.

    `progress`: show it on stderr, what steps say with their names before it."""
    storage, log = run_home(job), log_line if progress else lambda text: None
    storage.bring()
    check_writable(storage.folder)
    log("\n".join(graph_lines(job)))
    with (
        storage.only_writer(),
        signals_given() as signals,
        placed_here(job, stop=lambda: bool(signals), retry=Patience(say=log)) as context,
    ):
        machine = None if _on_cluster() else _Machine()
        run_step = partial(_run_step, machine=machine, progress=progress)
        can_start = machine.fits if machine else lambda job, running: True
        return pipeline_program(job, context, Surroundings(run_step, in_named_process, can_start, log))


def _on_cluster() -> bool:
    """Whether steps run on a cluster, which has its own way to make them wait."""
    return os.environ.get("RAY_ADDRESS", "") not in ("", "local")


def _run_step(job: Job, /, *, machine: _Machine | None, progress: bool, anew: bool = False) -> Result:
    with machine.gpus_for(job) if machine else nullcontext({}) as variables:
        launch = partial(run, progress=progress, restart=anew)
        return in_named_process(job.name.rpartition(".")[2], launch, job, **variables)


class _Machine:
    """This machine: its cores and GPUs are shared by the steps that run on it."""

    def __init__(self) -> None:
        named = os.environ.get("CUDA_VISIBLE_DEVICES")
        count = torch.cuda.device_count()  # which takes no memory on them
        self._free = named.split(",")[:count] if named else [str(index) for index in range(count)]
        self._share, self._lock = Share(cores_here(), count), threading.Lock()

    def fits(self, job: Job | None, running: Sequence[Job | None]) -> bool:
        return fits(job, running, self._share)

    @contextmanager
    def gpus_for(self, job: Any) -> Iterator[dict[str, str]]:
        """The variable that shows a step the GPUs that are its own for the length of the block."""
        if not self._share.gpus:
            yield {}
            return
        with self._lock:
            count = int(share_of(job, self._share).gpus)
            own, self._free = self._free[:count], self._free[count:]
        try:
            yield {"CUDA_VISIBLE_DEVICES": ",".join(own)}
        finally:
            with self._lock:
                self._free += own
