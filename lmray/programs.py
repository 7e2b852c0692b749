"""One table, free of Ray: which program runs a kind of job in one process, as `run(job, ctx) -> Result`.

`lmray/alone` and `lmray/on_ray` place a job, give it a context and run it through this table. A program that is made of
programs runs others through the port `Runner` alone, which its surroundings give it: `in_this_process`, or one that
starts a process for each.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from lmray.context import WRITER_LOCK, WRITER_WAIT_S, LocalContext, Result, RunContext
from lmray.errors import ConfigError
from lmray.runs.archive import set_aside
from lmray.runs.storage import run_home

if TYPE_CHECKING:
    from lmray.job import Job

PROGRAMS = {
    "train": ("lmray.train.program", "train"),
    "evaluate": ("lmray.evaluate.program", "evaluate"),
    "generate": ("lmray.generate.program", "answer"),
}
"""Kind of job -> module and function. A module is imported when its kind is run: they bring in torch."""


class Runner(Protocol):
    """Runs a job of any kind to its end, wherever that is."""

    def __call__(self, job: Job, /, *, anew: bool = False) -> Result:
        """`anew`: start over; what was run under this name before is set aside. Raises what the job ends with."""
        ...


def run(job: Job, ctx: RunContext, **ready: Any) -> Result:
    """Prepares `job` and runs it in `ctx`. `ready`: what its program takes of what was prepared already. Raises
    ConfigError for a kind that no one process runs."""
    if job.kind not in PROGRAMS:
        found = f"a job of kind `{job.kind}` is more than one process runs"
        raise ConfigError(f"job `{job.name}`", found, allowed=", ".join(PROGRAMS), hint="`lmray run` starts it on Ray")
    module, function = PROGRAMS[job.kind]
    return getattr(import_module(module), function)(job, ctx, **ready)


def in_this_process(job: Any, /, *, anew: bool = False) -> Result:
    """The `Runner` that needs nothing else: one rank, with the cores and the GPU that `job` asks for."""
    with set_aside([run_home(job)] if anew else ()), placed_here(job) as context:
        return run(job, context)


@contextmanager
def placed_here(
    job: Any, place: str | None = None, *, cpus: int = 1, has_report: bool = True, waits: bool = False
) -> Iterator[LocalContext]:
    """The context of `job` in this process, whose run folder lies at `place` of its store. `cpus`: where the job names
    none. `waits`: another process may be about to let go of the folder, which nobody else writes meanwhile."""
    device_for = import_module("lmray.resources.cuda").device_for  # which brings in torch
    home, scratch = run_home(job, place), Path(tempfile.mkdtemp(prefix="lmray-"))
    try:
        context = LocalContext(
            home.folder,
            home=home,
            scratch=scratch,
            device=device_for(job.resources.gpus_per_worker),
            threads=job.resources.cpus_per_worker or cpus,
            stop=home.is_asked_to_stop if waits else lambda: False,
            has_report=has_report,
        )
        alone = home.only_writer(lock_name=WRITER_LOCK, wait_s=WRITER_WAIT_S) if waits else nullcontext()
        with alone, home.kept(context.patience):
            yield context
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
