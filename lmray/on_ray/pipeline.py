"""Runs a pipeline without Ray in this process: each step runs in its own process, as with `lmray run`."""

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
    """Runs or resumes `job`. The first SIGINT or SIGTERM asks running steps to save and exit; the second kills them."""
    storage, log = run_home(job), log_line if progress else lambda text: None
    storage.bring()
    check_writable(storage.folder)
    log("\n".join(graph_lines(job)))
    with (
        storage.only_writer(),
        signals_given() as signals,
        placed_here(job, stop=lambda: bool(signals), retry=Patience(say=log)) as context,
    ):
        on_cluster = os.environ.get("RAY_ADDRESS", "") not in ("", "local")  # which queues the steps itself
        machine = None if on_cluster else _LocalCapacity()
        run_step = partial(_run_step, machine=machine, progress=progress)
        can_start = machine.fits if machine else lambda job, running: True
        return pipeline_program(job, context, Surroundings(run_step, in_named_process, can_start, log))


def _run_step(job: Job, /, *, machine: _LocalCapacity | None, progress: bool, anew: bool = False) -> Result:
    with machine.gpus_for(job) if machine else nullcontext({}) as variables:
        launch = partial(run, progress=progress, restart=anew)
        return in_named_process(job.name.rpartition(".")[2], launch, job, **variables)


class _LocalCapacity:
    """This machine's cores and GPUs, shared by the running steps."""

    def __init__(self) -> None:
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        count = torch.cuda.device_count()  # allocates no GPU memory
        self._free = visible.split(",")[:count] if visible else [str(index) for index in range(count)]
        self._capacity, self._lock = Share(cores_here(), count), threading.Lock()

    def fits(self, job: Job | None, running: Sequence[Job | None]) -> bool:
        return fits(job, running, self._capacity)

    @contextmanager
    def gpus_for(self, job: Any) -> Iterator[dict[str, str]]:
        """Assigns GPUs to a step within the block, as CUDA_VISIBLE_DEVICES."""
        if not self._capacity.gpus:
            yield {}
            return
        with self._lock:
            count = int(share_of(job, self._capacity).gpus)
            assigned, self._free = self._free[:count], self._free[count:]
        try:
            yield {"CUDA_VISIBLE_DEVICES": ",".join(assigned)}
        finally:
            with self._lock:
                self._free += assigned
