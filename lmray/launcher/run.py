"""`lmray.run`: runs a job of any kind through its launcher. SIGTERM (from `ray job stop`, Kubernetes or Slurm) acts
like Ctrl-C; SIGUSR1 makes an endpoint reload its job."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

from lmray.context import Result
from lmray.data.parallel import use_pool
from lmray.job import Job
from lmray.launcher.failures import unwrap_errors
from lmray.launcher.kinds import JOB_KINDS, open_data_pool
from lmray.launcher.select import load_launcher
from lmray.launcher.supervised import SupervisedProcess
from lmray.logs import get_logger
from lmray.runs.archive import archive_runs

logger = get_logger(__name__)


def run(
    job: Job,
    *,
    progress: bool = True,
    again: Callable[[], Job] | None = None,
    restart: bool = False,
    anew: bool = False,
) -> Result:
    """Runs `job` on the cluster at RAY_ADDRESS, else on this machine: training, evaluation and batch inference with
    one worker in a child process, anything else on a temporary local Ray. Raises the LmrayError that stopped it, even
    a worker's.

    `progress`: display it on stderr; messages go to the `lmray` logger. `again`: reloads an endpoint's job on SIGUSR1.
    `restart` (formerly `anew`): archive an earlier run of this name and start from scratch."""
    resources = getattr(getattr(job, "job", job), "resources", None)  # a sweep has its job's
    shares_gpus = getattr(getattr(job, "engine", None), "spans_gpus", False)
    if resources is not None and (note := resources.describe_idle_gpus(shared=shares_gpus)) is not None:
        logger.warning(note)
    with unwrap_errors(), treat_sigterm_as_interrupt():
        if job.kind == "serve":
            return load_launcher(job)(job, again=again or (lambda: job))
        with archive_runs(JOB_KINDS[job.kind].list_outputs(job) if restart or anew else ()) as archived:
            for folder, archive in archived.items():
                logger.info(f"archived {folder} as {archive.name}")
            launch = load_launcher(job)
            if SupervisedProcess.current is not None:
                SupervisedProcess.current.finish_imports()
            with use_pool(partial(open_data_pool, job)):
                return launch(job, progress=progress)


def treat_sigterm_as_interrupt() -> AbstractContextManager[None]:
    """Passes SIGTERM to the current SIGINT handler within the block."""
    return handle_signals({signal.SIGTERM: _interrupt})


def _interrupt(number: int, frame: Any) -> None:
    """Calls the handler directly: the driver of a submitted job may have SIGINT blocked or ignored."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        raise KeyboardInterrupt
    handler(signal.SIGINT, frame)


@contextmanager
def handle_signals(handlers: dict[int, Callable[..., Any]]) -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():  # only the main thread may set handlers
        yield
        return
    previous = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
