"""The checks before runs are removed or archived."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.job_kinds import is_endpoint
from lmray.launcher.removal.reader import StoreReader, explain_read_errors
from lmray.launcher.removal.references import Reference, References, has_full_model, refuse_if_referenced
from lmray.launcher.state import JobRecord
from lmray.store.run_folder import RunFolder
from lmray.store.runs.layout import REMOVAL_MARK
from lmray.store.runs.listing import LOCKS, RUNS_FOLDER
from lmray.store.storage.store import Store

RUN_FILES = (
    *LOCKS,
    REMOVAL_MARK,
    RunFolder.JOB,
    RunFolder.PLAN,
    RunFolder.RESULT,
    RunFolder.EVENTS,
    "checkpoint-0",
    "trials",
    "steps",
)
"""A folder counts as a run if the name of an entry starts with one of these. Other tools write below `runs/` too."""
logger = get_logger(__name__)


def check_runs_unneeded(reader: StoreReader, names: Collection[str], *, ignored: Collection[str] = ()) -> None:
    """Checks that the runs `names` may be removed. References from these runs and the `ignored` runs do not count.

    Raises:
        ArtifactError: Something else needs a file of a run, or a name is a folder that lmray did not write.
    """
    references = References(reader, ignored={*names, *ignored})
    for name in names:
        folder = f"{RUNS_FOLDER}/{name}"
        with explain_read_errors(reader.store):
            files = reader.store.list(folder)
            entries = reader.store.scan(folder)
        if files and not any(entry.startswith(RUN_FILES) for entry in (*entries.stamps, *entries.folders)):
            where = f"{reader.store.location}/{folder}"
            raise ArtifactError(where, "is not a run of lmray", hint="if you no longer need it, delete it yourself")
        refuse_if_referenced(f"run `{name}`", references.list_for_folder(folder, files))


def check_archivable(store: Store, name: str) -> None:
    """Checks that the run `name` may be archived. Archiving renames its folder, which breaks all paths into it.

    An adapter whose base model lies in the run gets only a warning, unless a stage or an endpoint needs the adapter.

    Raises:
        ArtifactError: Another job or an endpoint reads the folder, or a deployed adapter has its base model there.
    """
    folder = f"{RUNS_FOLDER}/{name}"
    with explain_read_errors(store):
        files = store.list(folder)
    if files:
        references = References(StoreReader(store))
        hint = "give the job another `name`"
        _check_readers(references, folder, name, where=f"run `{name}`", hint=hint)
        if has_full_model(files):
            _check_adapters(references, folder, where=f"run `{name}`", hint=hint)


def list_dependents(store: Store, name: str) -> list[Reference]:
    """Returns the jobs, endpoints, unfinished runs and adapters that would break if the run `name` were archived."""
    folder = f"{RUNS_FOLDER}/{name}"
    with explain_read_errors(store):
        files = store.list(folder)

    references = References(StoreReader(store))
    unaffected = _list_unaffected_jobs(references.jobs, name)
    found = references.list_for_folder(folder, files)
    return [reference for reference in found if reference.kind != "job" or reference.holder not in unaffected]


def check_export_archivable(store: Store, pipeline: str, path: Path) -> None:
    """Like `check_archivable`, for the folder at `path` that a step of `pipeline` has exported to."""
    if path.is_relative_to(store.root / RUNS_FOLDER):
        folder = path.relative_to(store.root).as_posix()
    else:
        folder = str(path.resolve())

    references = References(StoreReader(store))
    hint = "give the export another `folder`"
    _check_readers(references, folder, pipeline, where=str(path), hint=hint)
    _check_adapters(references, folder, where=str(path), hint=hint)


def _check_readers(references: References, folder: str, name: str, *, where: str, hint: str) -> None:
    unaffected = _list_unaffected_jobs(references.jobs, name)
    for reader in references.list_jobs_reading(folder):
        if reader.holder not in unaffected:
            raise ArtifactError(where, f"cannot be archived: {reader.reason}", hint=f"{hint}; or first: {reader.hint}")


def _list_unaffected_jobs(jobs: Sequence[JobRecord], name: str) -> set[str]:
    """Returns the ids of the jobs that expect the new run `name`, so that archiving the old run does them no harm.
    These are the run's own job, the jobs of its pipeline, and the jobs queued behind them."""
    pipeline = name.rpartition(".")[0]  # a step's run is called `PIPELINE.STEP`

    def is_own(job: JobRecord) -> bool:
        if job.origin == "pipeline":
            return job.name.rpartition(".")[0] in (name, pipeline)
        return (job.name == name and not is_endpoint(job.kind)) or (job.name == pipeline and job.kind == "pipeline")

    def get_time(job: JobRecord) -> float:
        return job.submitted_at or job.created_at

    own = list(filter(is_own, jobs))
    asked_at = min((get_time(job) for job in own if not job.has_ended), default=math.inf)
    behind = [job for job in jobs if not job.has_ended and not job.attempts and get_time(job) > asked_at]
    return {job.id for job in own} | {job.id for job in behind if job.origin != "local"}


def _check_adapters(references: References, folder: str, *, where: str, hint: str) -> None:
    adapters = references.list_adapters_on(folder)
    for adapter in adapters:
        if deployments := references.list_deployments(adapter):
            found = f"cannot be archived: it holds the base model of `{adapter.ref}`, and {deployments[0].reason}"
            raise ArtifactError(where, found, hint=f"{hint}; an adapter on `artifact:NAME` needs no such folder")

    for adapter in adapters:
        logger.warning(f"`{adapter.ref}` has its base model in {where}, and cannot use it once that is archived")
