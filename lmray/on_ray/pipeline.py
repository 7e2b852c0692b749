"""Runs a pipeline from this process, which needs no Ray itself: each step runs in a process of its own, as `lmray run`
runs its job, on the cluster that RAY_ADDRESS names, else on this machine.
"""

from __future__ import annotations

import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch

from lmray.context import LocalContext, Result
from lmray.job import Job, PipelineJob
from lmray.launcher.resources import cores_here
from lmray.launcher.run import run
from lmray.launcher.spawn import in_named_process
from lmray.launcher.supervisor import signals_given
from lmray.pipeline.capacity import Share, fits, share_of
from lmray.pipeline.graph import graph_lines
from lmray.pipeline.program import Surroundings
from lmray.pipeline.program import pipeline as pipeline_program
from lmray.runs.storage import run_home
from lmray.storage.files import check_writable
from lmray.storage.retry import Patience


def pipeline(job: PipelineJob, *, progress: bool = True) -> Result:
    """Runs `job`; the same job goes on where an earlier attempt stopped. The first SIGINT or SIGTERM asks the steps
    that run to save and end, the second ends them at once.

    `progress`: show it on stderr, what steps say with their names before it."""
    home, say = run_home(job), _say if progress else _say_nothing
    home.bring()
    check_writable(home.folder)
    if progress:
        say("\n".join(graph_lines(job)))
    patience = Patience(say=say)
    with ExitStack() as stack:
        stack.enter_context(home.only_writer())
        signals = stack.enter_context(signals_given())
        stack.enter_context(home.kept(patience))
        how: dict[str, Any] = {"home": home, "patience": patience, "stop": lambda: bool(signals)}
        how["scratch"] = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lmray-")))
        context = LocalContext(home.folder, **how)
        machine = None if _on_cluster() else _Machine()
        return pipeline_program(job, context, _surroundings(machine, say, progress))


def _on_cluster() -> bool:
    """Whether steps run on a cluster, which has its own way to make them wait."""
    return os.environ.get("RAY_ADDRESS", "") not in ("", "local")


def _surroundings(machine: _Machine | None, say: Callable[[str], None], progress: bool) -> Surroundings:
    def run_step(job: Job, /, *, anew: bool = False) -> Result:
        name = job.name.rpartition(".")[2]
        if machine is None:
            return in_named_process(name, _run, job, progress, anew)
        with machine.gpus_for(job) as variables:
            return in_named_process(name, _run, job, progress, anew, **variables)

    return Surroundings(run_step, in_named_process, machine.fits if machine else _fits_always, say)


def _run(job: Job, progress: bool, anew: bool) -> Result:
    """In a step's process."""
    return run(job, progress=progress, anew=anew)


def _fits_always(job: Job | None, running: Sequence[Job | None]) -> bool:
    return True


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


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _say_nothing(text: str) -> None:
    pass
