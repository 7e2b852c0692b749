"""The in-process runner: runs a train, evaluate or generate program in this process, without Ray or a supervisor."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from lmray.context import WRITER_LOCK, WRITER_WAIT_S, LocalContext, Result, RunContext
from lmray.errors import ConfigError
from lmray.runs.archive import set_aside
from lmray.runs.storage import run_home
from lmray.storage.retry import Patience

if TYPE_CHECKING:
    from lmray.job import Job


class Runner(Protocol):
    """Runs a job to completion; a pipeline runs its steps through one. `restart`: archive an earlier run first."""

    def __call__(self, job: Job, /, *, anew: bool = False) -> Result: ...


def run(job: Any, ctx: RunContext, **options: Any) -> Result:
    """Runs the program of `job` in `ctx`, with `options`. The imports are local because they load torch."""
    if job.kind == "train":
        from lmray.train.program import train as program
    elif job.kind == "evaluate":
        from lmray.evaluate.program import evaluate as program
    elif job.kind == "generate":
        from lmray.generate.program import answer as program
    else:
        found, hint = f"a `{job.kind}` job cannot run in a single process", "`lmray run` starts it on Ray"
        raise ConfigError(f"job `{job.name}`", found, allowed="train, evaluate, generate", hint=hint)
    return program(job, ctx, **options)


def in_this_process(job: Any, /, *, anew: bool = False) -> Result:
    """The simplest `Runner`: one rank, with the cores and the GPU that `job` asks for."""
    with set_aside([run_home(job)] if anew else ()), placed_here(job) as context:
        return run(job, context)


@contextmanager
def placed_here(
    job: Any,
    place: str | None = None,
    *,
    cpus: int = 1,
    has_report: bool = True,
    waits: bool = False,
    scratch_root: Path | None = None,
    stop: Callable[[], bool] = lambda: False,
    retry: Patience | None = None,
    cls: type[LocalContext] = LocalContext,
) -> Iterator[LocalContext]:
    """Builds the `LocalContext` of `job`, and syncs its run folder to the store during the block.

    `place`: the run's key in its store. `cpus`: default for `cpus_per_worker`. `as_worker`: obey the run's stop file
    and take the worker's lock, waiting for it: a worker of a killed driver may outlive it by seconds."""
    from lmray.resources.cuda import device_for

    storage, resources = run_home(job, place), getattr(job, "resources", None)  # a pipeline has none
    with tempfile.TemporaryDirectory(prefix="lmray-", dir=scratch_root, ignore_cleanup_errors=True) as scratch:
        context = cls(
            storage.folder,
            home=storage,
            scratch=Path(scratch),
            device=device_for(resources.gpus_per_worker) if resources else "cpu",
            threads=(resources.cpus_per_worker if resources else None) or cpus,
            stop=lambda: stop() or (waits and storage.is_asked_to_stop()),
            patience=retry,
            has_report=has_report,
        )
        lock = storage.only_writer(lock_name=WRITER_LOCK, wait_s=WRITER_WAIT_S) if waits else nullcontext()
        with lock, storage.kept(context.patience):
            yield context
