"""Deletes a version of a team's model, with the runs that made it. All I/O blocks."""

from __future__ import annotations

import shutil

from lmray.artifacts.artifact import Artifacts
from lmray.artifacts.gc import plan_removal, remove
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, CapacityError
from lmray.runs.listing import remove_run
from lmray.serve.protocol.failures import HttpError, error_body
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.records import Records
from lmray.teams.service import Teams


def delete_version(teams: Teams, team: str, ref: str, *, name: str, actor: str) -> None:
    """`ref`: the version in the registry. `name`: its name in requests. Raises HttpError (409), before anything is
    removed, while it is in any stage, unfinished work uses it, or another model was trained on from it."""
    registry = Artifacts(teams.store, actor=actor)
    version = registry.find(ref)
    if stage := next((stage for stage, id in registry.stages(version.name).items() if id == version.id), None):
        raise _make_conflict(f"`{name}` is in {stage}; promote another version first")
    if user := next((record for record in teams.list_active(team) if version.ref in record.model_dump_json()), None):
        raise _make_conflict(f"`{user.id}` needs `{name}`; wait for it to finish, or cancel it")
    jobs = list(Records(teams.store, teams.endpoint, FineTuningRecord).iterate(team))
    successors = [job for job in jobs if job.template.get("adapter", {}).get("init_from") == version.ref]
    for job in successors:
        if job.version and any(one.id == job.version for one in registry.versions(job.model_ref.artifact)):
            raise _make_conflict(
                f"`{job.model_ref.format_name(job.version)}` was trained on from it; delete that first"
            )
    try:
        for job in (*successors, *(job for job in jobs if job.version == version.id)):
            teams.store.remove(job.get_validation_key(teams.endpoint))
            remove_run(teams.store, job.run_name)
        remove(registry, plan_removal(registry, [version.ref]))
    except (ArtifactError, CapacityError) as error:  # something of the operator's holds it
        raise _make_conflict(f"`{name}` is still in use on the server; ask an administrator") from error
    shutil.rmtree(cache_root() / "artifacts" / version.id, ignore_errors=True)


def _make_conflict(message: str) -> HttpError:
    return HttpError(409, error_body(message, code="model_in_use", param="model"), {"x-should-retry": "false"})
