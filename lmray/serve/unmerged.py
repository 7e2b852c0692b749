"""A model of the registry that its job also lists under `adapters`: one name for adapters and full models alike.

A version that is an adapter runs unmerged on the base model that it was trained on. A merge would write all weights on
every node, and could round a small update away. Any other version takes the place of that base model, so the endpoint
never needs the GPUs of both.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, ConfigError
from lmray.job.serve import SingleModelJob
from lmray.models.chat import HEAD_FILE
from lmray.models.loading.source import ARTIFACT_PREFIX, find_job_model
from lmray.models.saved import SavedBase
from lmray.models.spec import ModelSpec
from lmray.serve.fallbacks import MATCHES_NOTHING
from lmray.serve.gpu_defaults import get_engine_name
from lmray.serve.plan import ServePlan, UnmergedModel
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.served import ServedAdapter
from lmray.store.artifacts.stages import STAGES
from lmray.store.storage.store import open_store

FULL_MODEL_REASON = "each version is a full model, which needs replicas of its own"
logger = get_logger(__name__)


def find_reason_to_merge(adapter: Artifact, job: SingleModelJob) -> str | None:
    """Why no engine can load `adapter` beside the model of `job`; None if one can. Imports torch."""
    from lmray.models.loading.adapter_folder import read_adapter_folder

    model = find_job_model(job).open(rope_scaling=job.model.rope_scaling).load_empty()
    folder = Artifacts(open_store(job.storage)).checkout(adapter)
    try:
        read_adapter_folder(folder, model)
    except ArtifactError as error:
        return error.found
    return None


def plan_unmerged(
    job: SingleModelJob, own: ServedAdapter, name: str, source: str, prepare: Callable[[SingleModelJob, str], ServePlan]
) -> ServePlan:
    """The plan of `job` at the version `source`. `own` is the model's entry in `adapters`, and `name` its name in
    `models`, if any. `prepare` plans an ordinary job under a name."""
    registry = Artifacts(open_store(job.storage))
    artifact = registry.find(source.removeprefix(ARTIFACT_PREFIX))
    stage = str(own.stage) if own.stage in STAGES else ""
    others = tuple(adapter for adapter in job.adapters if adapter != own)
    unmerged = UnmergedModel(artifact.name, stage, f"{ARTIFACT_PREFIX}{artifact.ref}")

    if needed := SavedBase.needed_by(artifact):
        settings = job.model.model_dump(exclude_defaults=True, exclude={"source"})
        base = ModelSpec.model_validate(needed.to_model_section() | settings)
        adapters = (own, *others)
        if stage and registry.stages(artifact.name).get(stage) != artifact.id:  # a resume takes the last served version
            pinned = own.model_copy(update={"stage": ArtifactRef.parse(artifact.ref).at})
            adapters = (pinned, *others, MATCHES_NOTHING)
        on_base = job.model_copy(update={"model": base, "adapters": adapters})
        if (reason := find_reason_to_merge(artifact, on_base)) is None:
            # The base model's usual name may be that of another entry of `models`, or of the artifact itself.
            is_name_taken = name or base.source.removeprefix(ARTIFACT_PREFIX).partition("@")[0] == artifact.name
            plan = prepare(on_base, f"{artifact.name}/base" if is_name_taken else "")
            return replace(plan, served=job.adapters, unmerged=unmerged)
        logger.info("%s: %s is merged into its base model: %s", job.name, artifact.ref, reason)

    if own.canary is not None and HEAD_FILE in artifact.files:
        where = f"adapters.{job.adapters.index(own)}.canary"
        trial = f"lmray new serve {artifact.name}@{own.canary.stage} --name trial"
        hint = f"remove it, and try a version on an endpoint of its own: {trial}"
        raise ConfigError(where, f"an embedder gets no canary: {FULL_MODEL_REASON}", hint=hint)

    model = job.model.model_copy(update={"source": unmerged.source})
    plan = prepare(job.model_copy(update={"model": model, "adapters": others}), artifact.name)
    return replace(plan, stage=stage, unmerged=unmerged)


def swap_adapter(job: SingleModelJob, old: ServePlan, new: ServePlan) -> ServePlan | None:
    """`old` at the version of `new`, if both are adapters and the running replicas load the new one themselves."""
    if new.unmerged is None or not all(new.unmerged.name in plan.adapters for plan in (old, new)):
        return None
    if get_engine_name(job, old) != get_engine_name(job, new):
        return None
    if get_engine_name(job, new) != "vllm" and (new.max_length or 0) > (old.max_length or 0):
        return None  # the new version was trained on longer rows; vLLM's context does not follow those

    store = open_store(old.store)
    artifact = Artifacts(store).find(new.unmerged.source.removeprefix(ARTIFACT_PREFIX))
    try:
        old.adapter_requirements.check(artifact)
        old.adapter_requirements.check_rank(artifact, store)
    except ArtifactError:
        return None
    return replace(old, adapters=new.adapters, unmerged=new.unmerged)
