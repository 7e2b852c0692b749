"""Deletes a version of a team's model, with what the jobs that made it left. All I/O blocks."""

from __future__ import annotations

import shutil
from collections.abc import Sequence

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.artifacts.gc import plan_removal, remove
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, CapacityError
from lmray.runs.listing import RUNS_FOLDER, is_running, parse_file
from lmray.serve.protocol.failures import HttpError, error_body
from lmray.storage.store import Store
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.records import Records
from lmray.teams.service import Teams, make_in_use_error

CONFLICT_CODE = "model_in_use"


def delete_version(teams: Teams, team: str, ref: str, *, name: str, actor: str) -> None:
    """`ref`: the version in the registry. `name`: its name in requests. Raises HttpError (409), before anything is
    removed, while it is in any stage, unsettled work uses it, or another model was trained on from it."""
    store = teams.store
    registry = Artifacts(store, actor=actor)
    version = registry.find(ref)
    for stage, id in registry.stages(version.name).items():
        if id == version.id:
            raise _make_conflict(f"`{name}` is in {stage}; promote another version first")

    unsettled = {record.id: record for record in teams.list_unsettled(team)}
    for record in unsettled.values():
        if version.ref in record.model_dump_json():
            raise make_in_use_error(record, f"`{name}`", code=CONFLICT_CODE, param="model")

    jobs = list(Records(store, teams.endpoint, FineTuningRecord).iterate(team))
    successors = [job for job in jobs if job.template.get("adapter", {}).get("init_from") == version.ref]
    _check_no_descendant(registry, successors)

    # A version's id is a digest of its content, so another model may have the same.
    siblings = [job for job in jobs if job.model_ref.artifact == version.name]
    makers = [job for job in siblings if _has_made(store, job, version)]
    for job in makers:
        if job.id in unsettled:
            raise make_in_use_error(job, f"`{name}`", code=CONFLICT_CODE, param="model")

    # The model's other ended jobs stay. One that was cancelled and then repeated has the run key, but not the version.
    doomed = [*successors, *makers]
    ignored_runs = {job.run_name for job in (*successors, *siblings) if job.id not in unsettled}
    held_on_server = _make_conflict(f"`{name}` is still in use on the server; ask an administrator")
    if any(is_running(store, job.run_name) for job in doomed):
        raise held_on_server

    try:
        removal = plan_removal(registry, [version.ref], ignored_runs=ignored_runs)
        # The version goes last: for as long as it is listed, deleting it again completes this.
        for job in doomed:
            job.remove_leftovers(store, teams.endpoint)
        remove(registry, removal)
    except (ArtifactError, CapacityError) as error:
        raise held_on_server from error
    shutil.rmtree(cache_root() / "artifacts" / version.id, ignore_errors=True)


def _check_no_descendant(registry: Artifacts, successors: Sequence[FineTuningRecord]) -> None:
    for job in successors:
        if job.version and any(one.id == job.version for one in registry.versions(job.model_ref.artifact)):
            descendant = job.model_ref.format_name(job.version)
            raise _make_conflict(f"`{descendant}` was trained on from it; delete that first")


def _has_made(store: Store, job: FineTuningRecord, version: Artifact) -> bool:
    """A job that was cancelled in its last moment has registered a version that only its run names."""
    if job.version is not None:
        return job.version == version.id
    key = f"{RUNS_FOLDER}/{job.run_name}/result.json"
    return parse_file(key, store.get(key) or b"").get("artifact") == version.ref


def _make_conflict(message: str) -> HttpError:
    return HttpError(409, error_body(message, code=CONFLICT_CODE, param="model"), {"x-should-retry": "false"})
