"""The parts of an adapter that any vLLM loads without applying them. It only logs that, and answers without them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.models.loading.adapter_folder import CheckedAdapter
from lmray.models.parts import ModelParts

_EXPERT_PARAMETERS = {"experts.gate_up_proj", "experts.down_proj"}
_HINT = "serve it with `merged: true`, or use `engine: {name: native}`"
logger = get_logger(__name__)


def check_applied(adapter: CheckedAdapter, parts: ModelParts) -> None:
    """Raise ArtifactError if vLLM would apply only part of `adapter` to a base model with these `parts`."""
    where = str(adapter.path)
    outside = tuple(key for key in adapter.names if parts.find_part(key) != "language" and ".lora_B." in key)
    for key, values in replace(adapter, names=outside).read_weights():
        if values.any():  # B stays zero in a tower that never saw an image
            found = f"adapts the {parts.find_part(key)} (`{key}`), which vLLM would ignore"
            raise ArtifactError(where, found, hint=_HINT)
    names = [name for name in adapter.config["target_parameters"] or () if parts.find_part(name) == "language"]
    targets = {".".join(name.split(".")[-2:]) for name in names}
    if targets and targets != _EXPERT_PARAMETERS:
        found = f"has `target_parameters` {', '.join(sorted(targets))}, which vLLM does not apply"
        raise ArtifactError(where, found, allowed=" together with ".join(sorted(_EXPERT_PARAMETERS)), hint=_HINT)


def list_adapted_modules(adapter: CheckedAdapter) -> set[str]:
    return {key.rpartition(".lora_")[0] for key in adapter.names}


def check_named(adapter: CheckedAdapter, folder: Path, parts: ModelParts) -> None:
    """Check an adapter that a server of any kind has loaded by itself from a copy of `folder`: raise ArtifactError if
    its keys do not name the model's modules, and warn about parts that depend on the server's settings."""
    if adapter.path != folder:
        found = "has the keys of a text-only model, which a server that runs the multimodal class ignores"
        raise ArtifactError(str(folder), found, hint="remove `engine.adapters`, so that a converted copy is loaded")
    try:
        check_applied(adapter, parts)
    except ArtifactError as error:
        logger.warning(f"{error.where} {error.found}; make sure that the server applies all of it")
