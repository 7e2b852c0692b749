"""`initialize_stages`: an endpoint that starts before any promotion puts the newest versions in its stages.

So it serves no later version until that is promoted, and the first rollback returns to what it served.
"""

from __future__ import annotations

from functools import partial

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.evaluate.verdict import PromotionRefusedError
from lmray.job.serve import ServeJob, SingleModelJob
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.serve.promotion import PRODUCTION, promote_version, propose_promotion, suggest_force
from lmray.store.artifacts.artifact import ArtifactRef, Artifacts, describe_newest
from lmray.store.artifacts.stages import STAGES
from lmray.store.audit.owners import is_colleague
from lmray.store.storage.store import open_store

logger = get_logger(__name__)


class _StageUsedError(Exception):
    """Somebody else has made the first promotion meanwhile."""


def is_unused_stage(registry: Artifacts, ref: ArtifactRef) -> bool:
    """Whether `ref` names a stage that has never held a version. One that was withdrawn is meant to be empty."""
    return ref.at in STAGES and all(change["stage"] != ref.at for change in registry.stage_history(ref.name))


def initialize_stages(job: ServeJob, actor: str | None = None) -> None:
    """Promotes the newest version to each unused stage of `job`, if the job asks for that. Raises ArtifactError."""
    for ref, newest in _find_first_versions(job).items():
        registry = Artifacts(open_store(job.storage), actor=actor, audit_details={"endpoint": job.name})
        check = partial(_check_unused, registry, ref)
        hint = suggest_force(str(newest), job.storage)
        try:
            promoted = promote_version(registry, newest, str(ref.at), hint=hint, check=check, names_endpoints=False)
        except _StageUsedError:
            continue
        except OSError as error:
            hint = f"with write access to the store: lmray artifacts promote {newest} {ref.at}"
            raise ArtifactError(f"artifact `{ref}`", f"is empty, and cannot be set: {error}", hint=hint) from None

        version = promoted.version
        logger.info("%s: %s was empty, and is now %s", job.name, ref, version.ref)
        if promoted.scores is not None:
            logger.info("%s: %s", job.name, promoted.scores)
        for warning in promoted.warnings:
            logger.warning("%s: %s", job.name, warning)
        if is_colleague(version.owner, actor):
            logger.warning("%s: the %s", job.name, describe_newest(version))


def _check_unused(registry: Artifacts, ref: ArtifactRef) -> None:
    if not is_unused_stage(registry, ref):
        raise _StageUsedError


def assume_first_versions(job: SingleModelJob) -> SingleModelJob:
    """`job` with the versions that `initialize_stages` would promote, so that a check changes nothing in the store."""
    first_versions = _find_first_versions(job)
    # The field then tells whether a version in the job may stand for a stage, whose next version may be larger.
    job = job.model_copy(update={"initialize_stages": bool(first_versions)})
    for ref, newest in first_versions.items():
        model = job.model
        if model.source == f"{ARTIFACT_PREFIX}{ref}":
            model = model.model_copy(update={"source": f"{ARTIFACT_PREFIX}{newest}"})

        adapters = list(job.adapters)
        for index, adapter in enumerate(adapters):
            if ArtifactRef(adapter.artifact, adapter.stage) == ref:
                adapters[index] = adapter.model_copy(update={"stage": newest.at})
        job = job.model_copy(update={"model": model, "adapters": tuple(adapters)})
    return job


def _find_first_versions(job: ServeJob) -> dict[ArtifactRef, ArtifactRef]:
    """Each unused `NAME@STAGE` of `job` -> the newest `NAME@VERSION`. Raises ArtifactError if that is refused."""
    if not job.initialize_stages:
        return {}

    refs = []
    for one in job.split().values():
        if one.model.source.startswith(ARTIFACT_PREFIX):
            refs.append(ArtifactRef.parse(one.model.source.removeprefix(ARTIFACT_PREFIX)))
        refs += [ArtifactRef(adapter.artifact, adapter.stage) for adapter in one.adapters if not adapter.is_pattern]

    registry = Artifacts(open_store(job.storage))
    unused = [ref for ref in refs if is_unused_stage(registry, ref)]
    # The plan refuses an unknown name, after the checks that come first, such as that of the keys.
    newest = {ref: registry.find(ref.name) for ref in unused if ref.name in registry.names()}
    for ref, version in newest.items():
        if ref.at != PRODUCTION:
            continue
        proposed = propose_promotion(registry, version.ref, PRODUCTION)
        if proposed.is_refused:
            found = f"is empty, and the newest version {proposed.describe_refusal()}"
            raise PromotionRefusedError(f"artifact `{ref}`", found, hint=suggest_force(version.ref, job.storage))
    return {ref: ArtifactRef.parse(version.ref) for ref, version in newest.items()}
