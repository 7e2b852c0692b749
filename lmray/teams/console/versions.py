"""The versions of a team's models, and which of them is in production. All I/O blocks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.evaluate.verdict import PromotionRefusedError
from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.serve.keys import ApiKey, get_team
from lmray.serve.promotion import promote_version
from lmray.serve.promotion_warnings import list_call_warnings
from lmray.store.artifacts.artifact import ArtifactRef, Artifacts
from lmray.store.runs.index import select_finite
from lmray.teams.fine_tuned import FineTunedModel, list_fine_tuned
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.records import Records

STAGE = "production"
JobRecords = Records[FineTuningRecord]


def describe_models(jobs: JobRecords, team: str) -> list[dict[str, Any]]:
    """The models of `team` that have a version."""
    job_ids = _find_jobs(jobs, team)
    models = (
        _describe_model(Artifacts(jobs.store), model, job_ids)
        for model in list_fine_tuned(jobs.store, team, jobs.endpoint)
    )
    return [model for model in models if model["versions"]]


def change_production(
    jobs: JobRecords, name: str, *, key: ApiKey | None, actor: str, is_rollback: bool, force: bool
) -> dict[str, Any]:
    """Promotes the version `name`, or rolls the production name `name` back, and describes the model. Raises HttpError:
    404 unless the key's team has it, 409 if there is nothing to roll back to, or if the version is refused without
    `force`."""
    team = get_team(key)
    model, at = FineTunedModel.parse(name) or (None, "")
    model = model and model.locate(jobs.store, jobs.endpoint)
    details = {"team": team, "model": model and model.format_name(STAGE)}
    registry = Artifacts(jobs.store, actor=actor, audit_details=details)
    is_own = model is not None and model.team == team and (key is None or key.can_access(model.base))
    before = _describe_model(registry, model, {}) if model is not None and is_own else {}
    versions = [version["name"] for version in before.get("versions", ())]
    if model is None or not versions or (at != STAGE and name not in versions):
        raise HttpError(404, error_body(f"unknown model `{name}`", code="model_not_found", param="model"))
    if is_rollback != (at == STAGE):
        raise RequestError("model", f"is `{name}`", allowed=before["name"] if is_rollback else ", ".join(versions))
    if is_rollback and before["previous"] is None:
        message = f"`{name}` has no previous version to roll back to"
        raise HttpError(409, error_body(message, code="not_done", param="model"))

    report: dict[str, object] = {}
    if is_rollback:
        version = registry.rollback(model.artifact, STAGE)
        if warnings := list_call_warnings(registry, version, STAGE):
            report["warnings"] = warnings
    else:  # a team is not told of the other endpoints that share the store
        report = promote_from_console(registry, ArtifactRef(model.artifact, at), force=force, names_endpoints=False)
    return _describe_model(registry, model, _find_jobs(jobs, team)) | report


def promote_from_console(
    registry: Artifacts, ref: ArtifactRef | str, *, force: bool, names_endpoints: bool
) -> dict[str, object]:
    """Promotes a version to production, and returns what the page shows of that. Raises HttpError (409) if the version
    is refused. The page knows that error's code, and offers to overrule the verdict."""
    try:
        return promote_version(registry, ref, STAGE, force=force, names_endpoints=names_endpoints).to_json()
    except PromotionRefusedError as error:
        raise HttpError(409, error_body(f"This version {error.found}", code="promotion_refused")) from None


def find_version(jobs: JobRecords, name: str, key: ApiKey | None) -> tuple[FineTunedModel, str]:
    """The model that has the version `name`, and that version in the registry. Raises HttpError (404) unless the key's
    team has it."""
    for model in list_fine_tuned(jobs.store, get_team(key), jobs.endpoint):
        if name.startswith(model.format_name("")) and (key is None or key.can_access(model.base)):
            for version in Artifacts(jobs.store).versions(model.artifact):
                if model.format_name(version.id) == name:
                    return model, version.ref
    raise HttpError(404, error_body(f"unknown model `{name[:200]}`", code="model_not_found", param="model"))


def _find_jobs(jobs: JobRecords, team: str) -> dict[str, str]:
    """Version id -> the first job that registered it."""
    return {record.version: record.id for record in jobs.iterate(team) if record.version}


def _describe_model(registry: Artifacts, model: FineTunedModel, job_ids: Mapping[str, str]) -> dict[str, Any]:
    """`production` and `previous`, the target of a rollback, are names of versions or None. Versions: oldest first."""
    versions = registry.versions(model.artifact)
    names = {version.id: model.format_name(version.id) for version in versions}
    changes = [{}, *(change for change in registry.stage_history(model.artifact) if change["stage"] == STAGE)]
    return {
        "id": model.artifact,
        "name": model.format_name(STAGE),
        "base": model.base,
        "suffix": model.suffix,
        "production": names.get(changes[-1].get("version", "")),
        "previous": names.get(changes[-1].get("previous", "")),
        "versions": [
            {
                "name": names[version.id],
                "number": number,
                "created": version.created,
                "metrics": select_finite(version.metrics),
                "score_digests": version.origin.get("score_digests", {}),
                "job": job_ids.get(version.id),
            }
            for number, version in enumerate(versions, start=1)
        ],
    }
