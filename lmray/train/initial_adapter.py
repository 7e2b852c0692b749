"""`adapter.init_from`: a run that starts from the weights of a registered LoRA adapter."""

from __future__ import annotations

import json
from typing import Any

from lmray.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.storage.store import open_store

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


def check_initial_adapter(job: TrainJob, model_digest: str) -> None:
    """Raises ConfigError unless the job can go on from it, on the model with `model_digest`."""
    if (artifact := find_initial_adapter(job)) is None:
        return
    if artifact.kind != "adapter" or artifact.base.get("digest") != model_digest or job.method.prunes:
        found = f"`{artifact.ref}` is not an adapter for the model that this job trains"
        raise ConfigError(FIELD, found, hint=f"train on top of it instead: `model.source=artifact:{artifact.ref}`")
    folder = Artifacts(open_store(job.storage)).checkout(artifact)
    stored = json.loads((folder / "adapter_config.json").read_text(encoding="utf-8"))
    for name in SCALE_FIELDS:
        own = getattr(job.adapter, name)
        theirs = stored.get(name)
        if (own or theirs) and own != theirs:
            found = f"is {own}, and `{artifact.ref}` has {theirs}"
            raise ConfigError(f"adapter.{name}", found, hint=f"`adapter.{name}={json.dumps(theirs)}`")


def load_initial_adapter(job: TrainJob, adapted: Any) -> None:
    """Sets the adapter's weights in `adapted`, before it is sharded."""
    if (artifact := find_initial_adapter(job)) is not None:
        assert not any(parameter.is_meta for parameter in adapted.parameters() if parameter.requires_grad)
        job.adapter.load(adapted, Artifacts(open_store(job.storage)).checkout(artifact))
