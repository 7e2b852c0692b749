"""Runs training, evaluation or batch inference in this process, without Ray or a supervisor."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from lmray.context import WRITER_WAIT_S, LocalContext, Result, RunContext
from lmray.errors import ConfigError
from lmray.job_kinds import JOB_KINDS
from lmray.scheduling.queue import Cluster, NodeSpec
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import WRITER_LOCK
from lmray.store.storage.retry import Retry

if TYPE_CHECKING:
    from lmray.job import Job


class JobRunner(Protocol):
    """Runs a job to completion; a pipeline runs its steps through one. `restart`: archive an earlier run first."""

    def __call__(self, job: Job, /, *, restart: bool = False) -> Result: ...


def run_program(job: Any, ctx: RunContext, **options: Any) -> Result:
    """Runs the program of `job` in `ctx`, with `options`."""
    load_program = JOB_KINDS[job.kind].load_program
    if load_program is None:
        found = f"a `{job.kind}` job cannot run in a single process"
        allowed = ", ".join(name for name, kind in JOB_KINDS.items() if kind.load_program)
        raise ConfigError(f"job `{job.name}`", found, allowed=allowed, hint="`lmray run` starts it on Ray")
    return load_program()(job, ctx, **options)


def run_on_one_rank(job: Job) -> Result:
    """Runs or resumes `job`, with the cores and the GPU that it asks for."""
    from lmray.scheduling.resources.hardware import get_local_machine
    from lmray.train.choices import resume_job

    job = resume_job(job)
    if job.has_auto_gpus:
        job = job.resolve_gpus(Cluster((NodeSpec(cpus=1, gpus=get_local_machine().gpus),)))
    with open_local_context(job) as context:
        return run_program(job, context)


@contextmanager
def open_local_context(
    job: Job,
    place: str | None = None,
    *,
    cpus: int = 1,
    has_report: bool = True,
    as_worker: bool = False,
    scratch_root: Path | None = None,
    stop: Callable[[], bool] = lambda: False,
    retry: Retry | None = None,
    cls: type[LocalContext] = LocalContext,
) -> Iterator[LocalContext]:
    """Builds the `LocalContext` of `job`, and syncs its run folder to the store during the block.

    `place`: the run's key in its store. `cpus`: default for `cpus_per_worker`. `as_worker`: obey the run's stop file
    and take the worker's lock, waiting for it: a worker of a killed driver may outlive it by seconds."""
    from lmray.scheduling.resources.cuda import select_device

    storage = open_run_storage(job, place)
    resources = getattr(job, "resources", None)  # a pipeline has none
    with tempfile.TemporaryDirectory(prefix="lmray-", dir=scratch_root, ignore_cleanup_errors=True) as scratch:
        context = cls(
            storage.folder,
            run_storage=storage,
            scratch=Path(scratch),
            device=select_device(resources.num_gpus) if resources else "cpu",
            threads=(resources.cpus_per_worker if resources else None) or cpus,
            stop=lambda: stop() or (as_worker and storage.is_stop_requested()),
            retry=retry,
            has_report=has_report,
        )
        lock = storage.write_lock(lock_name=WRITER_LOCK, wait_s=WRITER_WAIT_S) if as_worker else nullcontext()
        with lock, storage.syncing_up(context.retry):
            yield context
