"""`lmray.run`: runs a job of any kind through its launcher. SIGTERM (from `ray job stop`, Kubernetes or Slurm) acts
like Ctrl-C; SIGUSR1 makes an endpoint reload its job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

from lmray.api.runner.kinds import JOB_KINDS, Launcher, open_data_pool
from lmray.api.runner.restart import restart_runs
from lmray.api.runner.select import load_launcher
from lmray.common.logs import get_logger
from lmray.context import Result
from lmray.data.parallel import use_pool
from lmray.job import Job
from lmray.launcher.failures import unwrap_errors
from lmray.launcher.preemption import find_inbox
from lmray.launcher.signals import treat_sigterm_as_interrupt
from lmray.launcher.state import Returned
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.tracker import Reporter, report_job, track_unless_supervised
from lmray.launcher.unused_gpus import warn_of_unused_gpus
from lmray.on_ray.auto_gpus import count_local_gpus, resolve_auto_gpus
from lmray.on_ray.environment import joins_existing_cluster
from lmray.store.runs.owner import name_owner_in_refusals
from lmray.store.runs.storage import open_run_storage

logger = get_logger(__name__)


def run(
    job: Job,
    *,
    progress: bool = True,
    reload_job: Callable[[], Job] | None = None,
    restart: bool = False,
    download: bool = True,
    again: Callable[[], Job] | None = None,
    anew: bool = False,
) -> Result:
    """Runs `job` on the cluster at RAY_ADDRESS, else on this machine: training, evaluation and batch inference with
    one worker in a child process, anything else on a temporary local Ray. Raises the LmrayError that stopped it, even
    a worker's. The job gets a record in its store, which `lmray jobs list` shows.

    `progress`: display it on stderr; messages go to the `lmray` logger. `reload_job` (formerly `again`): reloads an
    endpoint's job on SIGUSR1. `restart` (formerly `anew`): archive an earlier run of this name and start from
    scratch. `download`: with a bucket as the store, fetch the weights of a training, so that the folder that its
    result's `details` name is whole on this machine."""
    _warn_of_idle_gpus(job)
    _note_unused_preemptible(job)

    # `report` passes events to whoever keeps the job's record: the supervisor, or else this process.
    with (
        track_unless_supervised() as report,
        name_owner_in_refusals(job),
        unwrap_errors(),
        treat_sigterm_as_interrupt(),
    ):
        job = _resolve_hardware(job)
        report_job(job, report)

        if job.kind == "serve":
            launch = load_launcher(job)
            reload_job = reload_job or again or (lambda: job)
            result = launch(job, reload_job=reload_job)
        else:
            with _prepare_launch(job, report, restart=restart or anew) as launch:
                result = launch(job, progress=progress)

        report(Returned(result.to_json()))

    if download and job.kind == "train":
        _download_weights(job, result)
    return result


def _download_weights(job: Job, result: Result) -> None:
    for kind in ("adapter", "model"):
        if kind in result.details:
            open_run_storage(job).localize(Path(result.details[kind]))


def _resolve_hardware(job: Job) -> Job:
    """`job` with a number of GPUs. On a cluster, the warning of unused GPUs comes once the job has connected."""
    on_cluster = joins_existing_cluster()
    job = resolve_auto_gpus(job, on_cluster=on_cluster)
    if not on_cluster and not job.request_resources().gpus:
        warn_of_unused_gpus(job, count_local_gpus(), place="this machine")
    return job


def _note_unused_preemptible(job: Job) -> None:
    if find_inbox() is not None:
        return
    inner = getattr(job, "job", None)
    if job.preemptible:
        logger.info(
            "note: `preemptible` has no effect here; it counts for a job that `lmray submit` queues on a cluster"
        )
    elif inner is not None and inner.preemptible:
        logger.info("note: `job.preemptible` has no effect; set `preemptible: true` at the top of the file")


def _warn_of_idle_gpus(job: Job) -> None:
    """Logs a warning if the job asks for GPUs that its workers will not use."""
    worker_job = getattr(job, "job", job)  # a sweep's resources are those of its training job
    resources = getattr(worker_job, "resources", None)
    if resources is None:
        return

    engine = getattr(job, "engine", None)
    engine_spans_gpus = getattr(engine, "spans_gpus", False)
    warning = resources.describe_idle_gpus(shared=engine_spans_gpus)
    if warning is not None:
        logger.warning(warning)


@contextmanager
def _prepare_launch(job: Job, report: Reporter, *, restart: bool) -> Iterator[Launcher]:
    """Yields the launcher, the function that runs `job` here or on Ray. With `restart`, archives the earlier run."""
    kind = JOB_KINDS[job.kind]
    process = SupervisedProcess.current
    if process is not None and process.has_archived:  # this driver replaces one that died, and resumes its run
        restart = False

    # The job runs inside this block: if it fails before it has written anything, the earlier run is moved back.
    with restart_runs(job, report) if restart else nullcontext():
        launch = load_launcher(job)  # imports the launcher's module, and with it torch or Ray
        if process is not None:
            process.finish_imports()
        if kind.runs_jobs:
            # A pipeline runs its steps through `run`, which it cannot import: this package is a layer above it.
            launch = partial(launch, run=partial(run, download=False))

        with use_pool(partial(open_data_pool, job)):  # the pool starts only if there is large data to prepare
            yield launch
