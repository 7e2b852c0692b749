"""Deletes a version of a team's model, with what the jobs that made it left. All I/O blocks."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import dataclass

from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, CapacityError
from lmray.inference.protocol.failures import HttpError, error_body
from lmray.launcher.removal.artifacts import Removal, plan_removal, remove
from lmray.launcher.removal.reader import StoreReader
from lmray.launcher.removal.runs import check_runs_unneeded
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.run_folder import RunFolder
from lmray.store.runs.listing import RUNS_FOLDER, is_running, parse_file
from lmray.store.storage.store import Store
from lmray.teams.batch_record import BatchRecord
from lmray.teams.fine_tuned import VERSION_DIGITS, list_fine_tuned
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.records import Records
from lmray.teams.service import Teams, make_in_use_error

CONFLICT_CODE = "model_in_use"
logger = get_logger(__name__)


@dataclass(frozen=True)
class Deletion:
    """What goes: the versions of `removal`, and the leftovers of `jobs`."""

    removal: Removal
    jobs: Sequence[FineTuningRecord]


def delete_version(teams: Teams, team: str, ref: str, *, name: str, actor: str) -> None:
    """`ref`: the version in the registry. `name`: its name in requests. Raises HttpError (409), before anything is
    removed, while it is in any stage, unsettled work uses it, or another model was trained on from it."""
    registry = Artifacts(teams.store, actor=actor)
    version = registry.find(ref)
    deletion = _plan_deletion(teams, team, registry, version, name)

    # The version goes last: for as long as it is listed, deleting it again completes this.
    for job in deletion.jobs:
        job.remove_leftovers(teams.store, teams.endpoint)
    try:
        remove(registry, deletion.removal)
    except (ArtifactError, CapacityError) as error:
        raise _make_operator_conflict(name) from error

    # A version's id is a digest of its content, so another model may have the same, and share its cached files.
    if not any(key.endswith(f"/versions/{version.id}.json") for key in teams.store.list("artifacts")):
        shutil.rmtree(cache_root() / "artifacts" / version.id, ignore_errors=True)


def _plan_deletion(teams: Teams, team: str, registry: Artifacts, version: Artifact, name: str) -> Deletion:
    store = teams.store
    for stage, id in registry.stages(version.name).items():
        if id == version.id:
            raise _make_conflict(f"`{name}` is in {stage}; promote another version first")

    jobs = list(Records(store, teams.endpoint, FineTuningRecord).iterate(team))
    batches = list(Records(store, teams.endpoint, BatchRecord).iterate(team))
    users = [record for record in (*jobs, *batches) if version.ref in record.model_dump_json()]
    siblings = [job for job in jobs if job.model_ref.artifact == version.name]
    makers = [job for job in siblings if _read_made_ref(store, job) == version.ref]

    for record in (*users, *makers):
        if not record.is_settled:
            raise make_in_use_error(record, f"`{name}`", code=CONFLICT_CODE, param="model")

    successors = [job for job in jobs if job.template.get("adapter", {}).get("init_from") == version.ref]
    orphans = _find_orphans(registry, successors)
    doomed = [*makers, *orphans.values()]
    if any(is_running(store, job.run_name) for job in doomed):
        raise _make_operator_conflict(name)

    # Ended work keeps its run, and no longer needs the version. A job that was cancelled and repeated has its run key.
    ignored_runs = {record.run_name for record in (*users, *siblings) if record.is_settled}
    try:
        removal = plan_removal(registry, [version.ref, *orphans], ignored_runs=ignored_runs)
        reader = removal.reader or StoreReader(store)
        check_runs_unneeded(reader, [job.run_name for job in doomed], ignored=ignored_runs)
        return Deletion(removal, doomed)
    except ArtifactError as error:
        logger.warning("`%s` is not deleted: %s", name, error)  # for the administrator; it may name others' work
        for job in siblings:
            if not job.is_settled:  # it may be about to register the same version
                raise make_in_use_error(job, f"`{name}`", code=CONFLICT_CODE, param="model") from error
        raise _make_operator_conflict(name) from error


def _find_orphans(registry: Artifacts, successors: Sequence[FineTuningRecord]) -> dict[str, FineTuningRecord]:
    """The versions that `successors` registered but never gave their team, each with its job. Raises HttpError (409)
    for one that the team can see, and so can delete."""
    orphans = {}
    for job in successors:
        model = job.model_ref
        made_ref = _read_made_ref(registry.store, job)
        for made in registry.versions(model.artifact):
            if made.ref != made_ref:
                continue
            if model in list_fine_tuned(registry.store, job.team, model.endpoint):
                raise _make_conflict(f"`{model.format_name(made.id)}` was trained on from it; delete that first")
            orphans[made.ref] = job
    return orphans


def _read_made_ref(store: Store, job: FineTuningRecord) -> str | None:
    """The version that a job registered. If it was cancelled in its last moment, only its run names that."""
    if job.version is not None:
        return f"{job.model_ref.artifact}@{job.version[:VERSION_DIGITS]}"
    key = f"{RUNS_FOLDER}/{job.run_name}/{RunFolder.RESULT}"
    return parse_file(key, store.get(key) or b"").get("artifact")


def _make_operator_conflict(name: str) -> HttpError:
    return _make_conflict(f"`{name}` is still in use on the server; ask an administrator")


def _make_conflict(message: str) -> HttpError:
    return HttpError(409, error_body(message, code=CONFLICT_CODE, param="model"), {"x-should-retry": "false"})
