"""`lmray.run`: runs a job of any kind through its launcher. SIGTERM (from `ray job stop`, Kubernetes or Slurm) acts
like Ctrl-C; SIGUSR1 makes an endpoint reload its job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from pathlib import Path

from lmray.api.runner.restart import make_way, plan_next_version, restart_runs
from lmray.api.runner.select import load_launcher, open_data_pool
from lmray.common.logs import get_logger
from lmray.context import Result
from lmray.data.caching.parallel import use_pool
from lmray.errors import RunChangedError
from lmray.job import Job
from lmray.job.choices import log_choices
from lmray.job_kinds import JOB_KINDS, Launcher
from lmray.launcher.failures import unwrap_errors
from lmray.launcher.preemption import find_inbox
from lmray.launcher.retraining import detect_unsuited_values, has_finished_run
from lmray.launcher.signals import treat_sigterm_as_interrupt
from lmray.launcher.state import Returned
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.tracker import Reporter, report_job, track_unless_supervised
from lmray.launcher.unused_gpus import warn_of_unused_gpus
from lmray.on_ray.capacity.auto_gpus import count_local_gpus, resolve_auto_gpus
from lmray.on_ray.connection.compatibility import check_installed_ray
from lmray.on_ray.connection.environment import joins_existing_cluster
from lmray.result_details import ModelDetails
from lmray.store.runs.kind import check_same_kind
from lmray.store.runs.owner import name_owner_in_refusals
from lmray.store.runs.storage import open_run_storage
from lmray.train.choices import resume_job

_IS_STEP = ContextVar("is_step", default=False)
"""Whether the running job is a pipeline's step, whose own `preemptible` does not count."""
logger = get_logger(__name__)


def run(
    job: Job,
    *,
    progress: bool = True,
    reload_job: Callable[[], Job] | None = None,
    restart: bool = False,
    download: bool = True,
) -> Result:
    """Runs `job` on the cluster at RAY_ADDRESS, or else on this machine.

    On this machine, training, evaluation and batch inference with one worker run in a child process, and any other job
    runs on a temporary local Ray. The job gets a record in its store, which `lmray jobs list` shows.

    If the user's finished run of this name had other data or settings, it is archived, and the next version is trained.

    Args:
        progress: Display the job's progress on stderr. Messages go to the `lmray` logger.
        reload_job: For an endpoint, a function that returns the updated job. It is called on SIGUSR1.
        restart: Archive an earlier run of this name, and start from scratch.
        download: If the store is a bucket, fetch the trained weights, so that the folder named in the result's
            `details` is complete on this machine.

    Raises:
        LmrayError: The error that stopped the job, even if a worker raised it.
    """
    _warn_of_idle_gpus(job)
    _note_unused_preemptible(job)

    # `report` passes events to whoever keeps the job's record: the supervisor, or else this process.
    with (
        track_unless_supervised() as report,
        name_owner_in_refusals(job),
        unwrap_errors(),
        treat_sigterm_as_interrupt(),
    ):
        _check_release()
        job = _resolve_hardware(job)
        report_job(job, report)

        if JOB_KINDS[job.kind].is_endpoint:
            launch = load_launcher(job)
            reload_job = reload_job or (lambda: job)
            result = launch(job, reload_job=reload_job)
        else:
            make_way(job)

            # A launcher compares the job with its run before it writes anything. The second pass follows the `except`,
            # in which the traceback would keep the prepared data in memory.
            while True:
                try:
                    with _prepare_launch(job, report, restart=restart) as launch, detect_unsuited_values(job):
                        result = launch(_complete(job), progress=progress)
                    break
                except RunChangedError as change:
                    if restart or _IS_STEP.get():  # a pipeline decides for its steps
                        raise
                    logger.info("\n".join(plan_next_version(job, change)))
                    restart = True

        report(Returned(result.to_json()))

    if download and JOB_KINDS[job.kind].has_remote_weights:
        _download_weights(job, result)
    return result


def _complete(job: Job) -> Job:
    """`job` with its values. An earlier run is archived by now, so that a new run keeps none of that run's values."""
    completed = resume_job(job)
    if not has_finished_run(job):  # else the run has logged its values, or the next version chooses others
        log_choices(completed.choices.lines)
    return completed


def _check_release() -> None:
    """Raises RemoteError if this job is new to an existing cluster, and that cluster runs another release.

    A supervised driver is no new job: its submission was checked in the queue, or its pipeline here.
    """
    if _IS_STEP.get() or SupervisedProcess.current is not None or not joins_existing_cluster():
        return

    check_installed_ray(warn=False)  # before an import can fail on an old Ray
    from lmray.on_ray.cluster import connect_ray, get_job_api, is_local_ray
    from lmray.on_ray.dashboard.queue_state import make_fetch
    from lmray.on_ray.jobs.releases import check_release
    from lmray.on_ray.private import get_auth_headers

    if is_local_ray():
        return
    with connect_ray(runtime_env={}):  # no worker starts, so nothing is uploaded
        api = get_job_api()
        headers = get_auth_headers()
    if api is not None:  # without a dashboard, a cluster has no submissions
        check_release(make_fetch(api.url, headers))


def _download_weights(job: Job, result: Result) -> None:
    if folder := ModelDetails.from_json(result.details).folder:
        open_run_storage(job).localize(Path(folder))


def _resolve_hardware(job: Job) -> Job:
    """Returns `job` with a number in place of `gpus_per_worker: auto`, and warns if this machine's GPUs go unused.

    On a cluster, that warning comes once the job has connected.
    """
    on_cluster = joins_existing_cluster()
    job = resolve_auto_gpus(job, on_cluster=on_cluster)
    if not on_cluster and not job.request_resources().gpus:
        warn_of_unused_gpus(job, count_local_gpus(), place="this machine")
    return job


def _run_step(job: Job, *, progress: bool = True, restart: bool = False) -> Result:
    token = _IS_STEP.set(True)
    try:
        return run(job, progress=progress, restart=restart, download=False)
    finally:
        _IS_STEP.reset(token)


def _note_unused_preemptible(job: Job) -> None:
    """Says why a job on a cluster will not give way, although its file says `preemptible`."""
    if _IS_STEP.get() or not joins_existing_cluster():
        return

    if "preemptible" not in job.model_fields_set:
        if not all(inner.preemptible for inner in job.list_inner_jobs()):
            logger.info("note: `job.preemptible` has no effect; set `preemptible: false` at the top of the file")
    elif job.preemptible and find_inbox() is None:
        reason = job.find_preemption_obstacle() or "only a job that `lmray submit` has queued can wait for its turn"
        logger.info(f"note: `preemptible` has no effect, because {reason}")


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
        check_same_kind(job, job.kind)
        launch = load_launcher(job)  # imports the launcher's module, and with it torch or Ray
        if process is not None:
            process.finish_imports()
        if kind.runs_jobs:
            # A pipeline runs its steps through `run`, which it cannot import: this package is a layer above it.
            launch = partial(launch, run=_run_step)

        with use_pool(partial(open_data_pool, job)):  # the pool starts only if there is large data to prepare
            yield launch
