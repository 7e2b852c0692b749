"""`adapter.init_from`: a run that starts from the weights of a registered LoRA adapter."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, cast

from safetensors import safe_open

from lmray.components.adapters._peft import WEIGHTS
from lmray.components.adapters.lora import Lora
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.job.space import MODEL_KEY
from lmray.models.loading.source import ARTIFACT_PREFIX, find_job_model
from lmray.models.merge_rounding import ROUNDED
from lmray.models.saved import SavedBase, SavedModel
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.storage.store import open_store

if TYPE_CHECKING:
    import torch


FIELD = "adapter.init_from"
SCALE_FIELDS = ("r", "lora_alpha", "use_rslora", "use_dora", "rank_pattern", "alpha_pattern")
"""Fields of the PEFT config that must be equal, or the same weights would be another function. Other differences show
in the tensors' shapes."""


def find_initial_adapter(job: TrainJob) -> Artifact | None:
    """Raises ArtifactError if it is unknown, and ConfigError unless it is named by its version."""
    if (text := getattr(job.adapter, "init_from", None)) is None:
        return None
    ref = ArtifactRef.parse(text)
    artifact = Artifacts(open_store(job.storage)).find(ref)
    if not (ref.at and artifact.id.startswith(ref.at)):
        raise ConfigError(FIELD, f"`{text}` may name another version later", hint=f"`{FIELD}={artifact.ref}`")
    return artifact


def list_inherited_values(job: TrainJob) -> dict[str, Any]:
    """The values, by dotted key, in which `job` differs from the rank, the scale, the chat format and the merged
    base model of its initial adapter."""
    if (artifact := find_initial_adapter(job)) is None or (base := SavedBase.needed_by(artifact)) is None:
        return {}
    folder = Artifacts(open_store(job.storage)).checkout(artifact)
    stored = json.loads((folder / "adapter_config.json").read_text(encoding="utf-8"))

    values = {f"{MODEL_KEY}.{name}": value for name, value in base.chat.to_record().items()}
    is_on_artifact = job.model.revision is None and job.model.source.startswith(ARTIFACT_PREFIX)
    if is_on_artifact and find_job_model(job).has_other_merge(base):
        values[f"{MODEL_KEY}.revision"] = ROUNDED
    for name in SCALE_FIELDS:
        if stored.get(name) and stored[name] != getattr(job.adapter, name):
            values[f"adapter.{name}"] = stored[name]
    return values


def check_initial_adapter(job: TrainJob, model_digest: str) -> None:
    """Raises ConfigError unless the job can go on from it, on the model with `model_digest`."""
    if (artifact := find_initial_adapter(job)) is None:
        return
    artifacts = Artifacts(open_store(job.storage))
    saved = SavedModel.from_artifact(artifacts, artifact)
    if not saved.is_adapter or saved.base.digest != model_digest or job.method.prunes:
        found = f"`{artifact.ref}` is not an adapter for the model that this job trains"
        raise ConfigError(FIELD, found, hint=f"train on top of it instead: `model.source=artifact:{artifact.ref}`")
    folder = artifacts.checkout(artifact)
    stored = json.loads((folder / "adapter_config.json").read_text(encoding="utf-8"))
    for name in SCALE_FIELDS:
        own = getattr(job.adapter, name)
        theirs = stored.get(name)
        if (own or theirs) and own != theirs:
            found = f"is {own}, and `{artifact.ref}` has {theirs}"
            raise ConfigError(f"adapter.{name}", found, hint=f"`adapter.{name}={json.dumps(theirs)}`")


def check_initial_weights(job: TrainJob, adapted: torch.nn.Module) -> None:
    """Raises ConfigError unless each of its weights has a place in `adapted`, which may be on the meta device. The job
    may train more, such as other layers or a reward head: those start as they would without it."""
    if (artifact := find_initial_adapter(job)) is None:
        return
    folder = Artifacts(open_store(job.storage)).checkout(artifact)
    with safe_open(folder / WEIGHTS, framework="pt") as file:
        names = sorted(file.keys())
        stored = {name: file.get_slice(name).get_shape() for name in names}

    own = cast(Lora, job.adapter).list_shapes(adapted)
    for name, shape in stored.items():
        if own.get(name) == shape:
            continue
        found = f"`{artifact.ref}` has `{name.removeprefix('base_model.model.')}`"
        if name in own:
            found += f" in the shape {shape}, and this job in {own[name]}"
        else:
            found += ", which this job does not train"
        hint = f"train on top of it instead: `model.source=artifact:{artifact.ref} {FIELD}=null`"
        raise ConfigError(FIELD, found, allowed="an adapter on the job's layers, or on some of them", hint=hint)


def load_initial_adapter(job: TrainJob, adapted: torch.nn.Module) -> None:
    """Sets the adapter's weights in `adapted`, before it is sharded."""
    if (artifact := find_initial_adapter(job)) is not None:
        assert not any(parameter.is_meta for parameter in adapted.parameters() if parameter.requires_grad)
        check_initial_weights(job, adapted)
        cast(Lora, job.adapter).load_subset(adapted, Artifacts(open_store(job.storage)).checkout(artifact))
