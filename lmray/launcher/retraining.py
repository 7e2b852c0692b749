"""Decides whether a job that differs from the stored run of its name trains the next version, or is refused."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from lmray.errors import ArtifactError, ConfigError, DataError, RunChangedError, RunConflictError
from lmray.job import FederateJob, Job, TrainJob
from lmray.job.changes import list_changes
from lmray.job.stored import read_stored_job
from lmray.launcher.supervised import SupervisedProcess
from lmray.store.audit.log import get_default_actor
from lmray.store.audit.owners import is_colleague
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT, is_run_conflict
from lmray.store.runs.changes import describe_rows, join_some
from lmray.store.runs.kind import check_same_kind
from lmray.store.runs.owner import read_owners
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import read_json
from lmray.store.storage.store import open_store
from lmray.store.upgrade.plans import read_source_rows
from lmray.train.choices import choose_values, resume_job

RETRAINED_KINDS = ("train", "sweep", "federate")
"""A pipeline decides for each of its steps."""
PREPARED_SECTIONS = ("model", "data", "method", "adapter")


def has_finished_run(job: Job) -> bool:
    """Whether `job` has the name of a finished run, and is of a kind that retrains. The caller has pulled that run."""
    return job.kind in RETRAINED_KINDS and RunFolder(open_run_storage(job).folder).is_finished


@contextmanager
def detect_unsuited_values(job: Job) -> Iterator[None]:
    """Raises RunChangedError in place of an error of the block that only the finished run's kept values cause.

    A job is compared with its run once its data is prepared. But the values that were chosen for one model or dataset
    may not even prepare another.
    """
    try:
        yield
    except (ArtifactError, ConfigError, DataError) as error:
        if is_run_conflict(error) or not isinstance(job, TrainJob) or not has_finished_run(job):
            raise
        changes = _list_changes_if_unsuited(job)
        if not changes:
            raise
        found = f"already exists with different data or settings: {join_some(changes)}"
        raise RunChangedError(f"run `{job.name}`", found, hint=RESTART_HINT) from None


def _list_changes_if_unsuited(job: TrainJob) -> list[str]:
    """What has changed since the run of `job`, if the job cannot be prepared with the run's values.

    Raises the errors of `prepare_training` if the job cannot be prepared with new values either.
    """
    from lmray.train.planning.prepare import prepare_training  # it loads torch

    folder = open_run_storage(job).folder
    stored = read_stored_job(folder)
    if stored is None or not (folder / RunFolder.PLAN).is_file():
        return []

    resumed = resume_job(job, folder)
    try:
        prepare_training(resumed)
        return []
    except (ArtifactError, ConfigError, DataError) as error:
        unsuited = error

    examples = prepare_training(choose_values(job)).examples
    changes = [f"{key} changed" for key in list_changes(stored.values, resumed) if key.startswith(PREPARED_SECTIONS)]
    if not examples.samples:
        plan = read_json(folder / RunFolder.PLAN, hint=RESTART_HINT)
        changes += describe_rows(read_source_rows(plan["data"]), examples.source_rows)
    if not changes and isinstance(unsuited, DataError):  # a row was edited, and may have outgrown `max_length`
        changes.append(f"{unsuited.where} {unsuited.found}")
    return changes


def check_retrainable(job: Job, change: RunChangedError) -> None:
    """Raises RunConflictError, with the words of `change`, unless `job` may replace the stored run of its name."""
    if job.kind not in RETRAINED_KINDS:
        raise change

    check_same_kind(job, job.kind)
    hint = _explain_refusal(job, change)
    if hint is not None:
        raise RunConflictError(change.where, change.found, hint=hint) from None


def _explain_refusal(job: Job, change: RunChangedError) -> str | None:
    if isinstance(job, FederateJob) and job.superlink is not None:
        return "the sites keep their runs under the federation's name, so give the job another `name`"

    # Ray does not say who has made a plain submission, so all such jobs count as one user.
    owner = read_owners(open_store(job.storage), [job.name])[job.name]
    are_anonymous = all(actor.startswith("job:") for actor in (owner or "", get_default_actor()))
    if is_colleague(owner) and not are_anonymous:
        return f"only its owner retrains a run; {change.hint}"
    if not has_finished_run(job):
        return f"the run is unfinished, and only the job that it began with resumes it; {change.hint}"

    # Nobody has given a command since this job first started, and the data may be in the middle of an export.
    process = SupervisedProcess.current
    if process is not None and (process.attempt > 0 or process.is_resumed):
        return "a job that is retried or resumed never starts the next version; run or submit it again for that"
    return None
