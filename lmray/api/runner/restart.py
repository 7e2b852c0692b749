"""Archives the earlier runs before a job restarts or retrains, and says so in the audit log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.config import dump
from lmray.errors import RunChangedError, RunConflictError
from lmray.job import BatchJob, FederateJob, Job, PipelineJob
from lmray.job_kinds import JOB_KINDS
from lmray.launcher.removal.run_files import check_none_marked, has_remains
from lmray.launcher.removal.runs import check_archivable, list_dependents
from lmray.launcher.retraining import check_retrainable
from lmray.launcher.state import Archived
from lmray.launcher.tracker import Reporter
from lmray.store.audit.log import record
from lmray.store.audit.owners import format_owner, is_colleague
from lmray.store.runs.archive import archive_runs, find_free_archive
from lmray.store.runs.owner import read_owners
from lmray.store.runs.storage import RunStorage, open_run_storage
from lmray.store.storage.store import open_store

logger = get_logger(__name__)


def make_way(job: Job) -> None:
    """Archives the user's files that the removal of an earlier run has left where `job` would write.

    Raises:
        RunInUseError: The job's run, or a run that the job reads from, is being removed.
    """
    store = open_store(job.storage)
    check_none_marked(store, job.name, dump(job))
    if has_remains(store, job.name):
        with archive_runs([open_run_storage(job)]) as archived:
            for folder, archive in archived.items():
                logger.warning(f"the files that stayed when run `{folder.name}` was removed are now in {archive}")


def plan_next_version(job: Job, change: RunChangedError) -> list[str]:
    """Returns the lines that say why `job` trains the next version, and where the earlier run goes.

    Raises:
        RunConflictError: The job may not replace the stored run, or something needs that run's folder where it is.
    """
    check_retrainable(job, change)
    if dependents := list_dependents(open_store(job.storage), job.name):
        found = f"the next version would move the run's folder, but {dependents[0].reason}"
        hint = f"{found}; give the job another `name`, or first: {dependents[0].hint}"
        raise RunConflictError(change.where, change.found, hint=hint) from None

    archive = find_free_archive(open_run_storage(job)).folder.name
    return [
        f"retrain    {change.where} {change.found}",
        f"           so this job trains the next version, and keeps that run as `{archive}`",
    ]


@contextmanager
def restart_runs(job: Job, report: Reporter) -> Iterator[None]:
    """Archives the runs that `job` would resume, and restores them if the block fails before it writes anything."""
    store = open_store(job.storage)
    outputs = list_outputs(job)
    run_folders = [output.folder for output in outputs if not isinstance(output, Path)]
    owners = read_owners(store, [folder.name for folder in run_folders])
    restarted: list[str] = []

    def report_undone() -> None:
        report(Archived(is_undone=True))
        for name in restarted:
            record(store, "run.restore", name, owner=owners[name])

    with archive_runs(outputs, on_undone=report_undone) as archived:
        report(Archived())
        for folder, archive in archived.items():
            logger.info(f"archived {folder} as {archive.name}")
            if folder not in run_folders:  # the output folder of batch inference
                continue

            owner = owners[folder.name]
            if is_colleague(owner):
                logger.warning(f"run `{folder.name}` belonged to {format_owner(owner)}, and is now `{archive.name}`")
            record(store, "run.restart", folder.name, owner=owner, archive=archive.name)
            restarted.append(folder.name)
        yield


def list_outputs(job: Job) -> list[RunStorage | Path]:
    """What `job` resumes from. Raises ArtifactError if a staged or served model needs one of them where it is."""
    return JOB_KINDS[job.kind].load_outputs()(job)


def list_run_outputs(job: Job) -> list[RunStorage]:
    check_archivable(open_store(job.storage), job.name)
    return [open_run_storage(job)]


def list_generate_outputs(job: BatchJob) -> list[RunStorage | Path]:
    from lmray.generate.plan import output_folder, read_output_owner

    (storage,) = list_run_outputs(job)
    folder = output_folder(job)
    return [storage, folder] if folder.parent != storage.folder and read_output_owner(folder) == job.name else [storage]


def list_federation_outputs(job: FederateJob) -> list[RunStorage]:
    if job.superlink is not None and open_run_storage(job).exists():
        found = "cannot restart: its sites keep their runs under this name, and would send their earlier updates"
        raise RunConflictError(f"federation `{job.name}`", found, hint=f"give it another name: `name={job.name}-2`")
    return list_run_outputs(job)


def list_pipeline_outputs(job: PipelineJob) -> list[RunStorage | Path]:
    from lmray.pipeline.resolve import step_job

    jobs = [step_job(job, name) for name, step in job.steps.items() if step.job is not None]
    return list_run_outputs(job) + [output for inner in jobs for output in list_outputs(inner)]
