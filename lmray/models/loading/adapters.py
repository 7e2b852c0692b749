"""Resolves a job's adapter reference to a local folder, and checks it against the base model."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.models.chat import check_same_chat
from lmray.models.loading.adapter_keys import match_adapter_to_base
from lmray.models.loading.adapter_vocabulary import read_vocabulary
from lmray.models.loading.source import ResolvedModel, check_readable
from lmray.models.rope import RopeScaling, check_same_scaling
from lmray.models.saved import SavedModel
from lmray.models.vision.processor import ImageProcessor
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import folder_digests, sha256_json
from lmray.store.storage.store import open_store

WEIGHTS = "adapter_model.safetensors"


@dataclass(frozen=True)
class ResolvedAdapter:
    """A local adapter in PEFT's format."""

    name: str
    """An artifact's pinned `NAME@VERSION`, or the folder as written in the job."""
    folder: Path
    digest: str
    """Digest of its files."""


def find_adapter(
    adapter: str, base: ResolvedModel, *, storage: str | None = None, rope_scaling: RopeScaling | None = None
) -> ResolvedAdapter:
    """Resolves `adapter` (`NAME`, `NAME@STAGE`, `NAME@VERSION` or a folder) for `base` with `rope_scaling`. Raises
    ArtifactError if it is unknown, not an adapter, or trained on another model."""
    folder = Path(adapter).expanduser()
    if (folder / "adapter_config.json").is_file():
        _check_weights(folder)
        saved = SavedModel.from_folder(folder)
        check_same_scaling(str(saved), saved.base.rope_scaling, rope_scaling)
        if saved.base.chat:  # only an exported folder records them
            check_same_chat(str(saved), saved.base.chat, base.chat)
        if read_vocabulary(folder, base.folder) is not None:
            hint = f"import it, and use the artifact: lmray artifacts add {shlex.quote(str(folder))} --name NAME"
            raise ArtifactError(f"adapter in {folder}", f"has tokens that `{base.source}` lacks", hint=hint)
        _warn_if_other_processor(folder, base)
        return ResolvedAdapter(adapter, match_adapter_to_base(folder, base.folder), sha256_json(folder_digests(folder)))
    artifacts = Artifacts(open_store(storage))
    artifact = artifacts.find(adapter)
    saved = SavedModel.from_artifact(artifacts, artifact)
    saved.check_adapter_of(base.source, base.digest, hint=f"use it as a model: `artifact:{adapter}`")
    check_same_scaling(str(saved), saved.base.rope_scaling, rope_scaling)
    check_same_chat(str(saved), saved.base.chat, base.chat)
    return ResolvedAdapter(artifact.ref, match_adapter_to_base(artifacts.checkout(artifact), base.folder), artifact.id)


def _warn_if_other_processor(folder: Path, base: ResolvedModel) -> None:
    own = ImageProcessor.find(folder)
    used = ImageProcessor.find(base.folder)
    if own and used and own.digest != used.digest:
        hint = "set `model.vision.processor_kwargs` as in training, or name the artifact"
        get_logger(__name__).warning("the adapter in %s was saved with other image settings; hint: %s", folder, hint)


def _check_weights(folder: Path) -> None:
    """Raises ArtifactError without a complete safetensors file: PEFT would fall back to a pickle or the Hub."""
    if not (folder / WEIGHTS).is_file():
        listing = ", ".join(sorted(path.name for path in folder.glob("*"))[:6])
        raise ArtifactError(f"adapter in {folder}", f"has no {WEIGHTS}, found {listing}", hint="save it as safetensors")
    check_readable(folder / WEIGHTS)
