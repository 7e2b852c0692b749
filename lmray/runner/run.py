"""`lmray.run`: runs a job of any kind through its launcher. SIGTERM (from `ray job stop`, Kubernetes or Slurm) acts
like Ctrl-C; SIGUSR1 makes an endpoint reload its job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from lmray.context import Result
from lmray.data.parallel import use_pool
from lmray.job import Job
from lmray.launcher.failures import unwrap_errors
from lmray.launcher.signals import treat_sigterm_as_interrupt
from lmray.launcher.state import Returned
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.tracker import describe_job, track_unless_supervised
from lmray.logs import get_logger
from lmray.runner.kinds import JOB_KINDS, Launcher, open_data_pool
from lmray.runner.select import load_launcher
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
    a worker's. The job gets a record in its store, which `lmray jobs list` shows.

    `progress`: display it on stderr; messages go to the `lmray` logger. `again`: reloads an endpoint's job on SIGUSR1.
    `restart` (formerly `anew`): archive an earlier run of this name and start from scratch."""
    resources = getattr(getattr(job, "job", job), "resources", None)  # a sweep has its job's
    shares_gpus = getattr(getattr(job, "engine", None), "spans_gpus", False)
    if resources is not None and (note := resources.describe_idle_gpus(shared=shares_gpus)) is not None:
        logger.warning(note)
    with track_unless_supervised() as report, unwrap_errors(), treat_sigterm_as_interrupt():
        report(describe_job(job.kind, job.name, job.request_resources(), job.storage))
        if job.kind == "serve":
            result = load_launcher(job)(job, again=again or (lambda: job))
        else:
            with _prepare_launch(job, restart=restart or anew) as launch:
                result = launch(job, progress=progress)
        report(Returned(result.to_json()))
    return result


@contextmanager
def _prepare_launch(job: Job, *, restart: bool) -> Iterator[Launcher]:
    kind = JOB_KINDS[job.kind]
    with archive_runs(kind.list_outputs(job) if restart else ()) as archived:
        for folder, archive in archived.items():
            logger.info(f"archived {folder} as {archive.name}")
        launch = load_launcher(job)
        if SupervisedProcess.current is not None:
            SupervisedProcess.current.finish_imports()
        with use_pool(partial(open_data_pool, job)):
            yield partial(launch, run=run) if kind.runs_jobs else launch
