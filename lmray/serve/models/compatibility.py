"""Compatibility of a stored adapter with a base model, checked from its record before any file is read.

The engine checks shapes, ranks and values when it loads the weights.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from lmray.common.units import human_bytes
from lmray.errors import ArtifactError
from lmray.inference.engines.base import check_lora_rank
from lmray.models.chat import ChatSettings, check_same_chat
from lmray.models.rope import RopeScaling, check_same_scaling
from lmray.models.saved import SavedBase
from lmray.serve.models.adapter_cache import LocalAdapter
from lmray.serve.models.team_models import is_team_artifact
from lmray.store.artifacts.artifact import ALLOWED_FILES, Artifact, ArtifactRef, Artifacts
from lmray.store.storage.store import Store


@dataclass(frozen=True)
class AdapterRequirements:
    """The base model that an adapter must have been trained on, and the adapter size limit."""

    source: str
    digest: str
    """Digest of the base model's weights."""
    rope_scaling: RopeScaling | None
    max_adapter_bytes: int
    chat: ChatSettings | None = None
    """The base model's chat settings. None: the adapter's may differ."""
    max_lora_rank: int | None = None

    def check(self, artifact: Artifact) -> None:
        """Raises ArtifactError for an incompatible artifact."""
        where = f"artifact `{artifact.ref}`"
        base = SavedBase.needed_by(artifact)
        if base is None:
            hint = f"serve it as `model.source: artifact:{artifact.name}@production`, or with the stage that holds it"
            raise ArtifactError(where, "is a model", allowed="adapter", hint=hint)
        hint = f"set `model.source: {base.source}`, or retrain it on this model"
        base.check_digest(where, self.source, self.digest, hint=hint)
        check_same_scaling(where, base.rope_scaling, self.rope_scaling)
        if self.chat is not None:
            trained = base.chat
            # Each version of a team's model is prompted with its own template, and the engine stops at EOS too.
            if not (is_team_artifact(artifact.name) and trained == self.chat.with_eos_template()):
                check_same_chat(where, trained, self.chat)
        _check_files(artifact)
        self.check_size(artifact, artifact.num_bytes)

    def check_rank(self, artifact: Artifact, store: Store) -> None:
        """Raises ArtifactError if the engine's rank is too low. Reads the adapter's config, after `check`."""
        if self.max_lora_rank is None or (file := artifact.files.get("adapter_config.json")) is None:
            return
        with suppress(ValueError, TypeError, AttributeError):  # the engine reports an invalid config
            config = json.loads(store.get(f"objects/{file['sha256']}") or b"")
            check_lora_rank(f"artifact `{artifact.ref}`", config, self.max_lora_rank)

    def check_size(self, artifact: Artifact, num_bytes: int) -> None:
        """Raises ArtifactError if `num_bytes` exceeds the limit."""
        if num_bytes > self.max_adapter_bytes:
            where = f"artifact `{artifact.ref}`"
            allowed = f"up to {human_bytes(self.max_adapter_bytes)}"
            hint = "raise `adapter_cache.max_adapter_bytes`, and `max_bytes` if that is lower"
            raise ArtifactError(where, f"has {human_bytes(num_bytes)}", allowed=allowed, hint=hint)


def _check_files(artifact: Artifact) -> None:
    """A record is untrusted input: its file names must stay inside the folder they are copied to."""
    for name, info in artifact.files.items():
        path = PurePosixPath(name)
        is_inside = not path.is_absolute() and ".." not in path.parts and "\\" not in name
        if not (is_inside and name.endswith(ALLOWED_FILES) and re.fullmatch(r"[0-9a-f]{64}", str(info.get("sha256")))):
            allowed = f"relative names that end with {' '.join(ALLOWED_FILES)}, and SHA-256 digests"
            raise ArtifactError(f"artifact `{artifact.ref}`", f"names a file `{name}`", allowed=allowed)


class StoredAdapters:
    """The compatible adapters of a store, by handle (`NAME@VERSION`). Its I/O is blocking."""

    def __init__(self, store: Store, fit: AdapterRequirements):
        self._store = store
        self._artifacts = Artifacts(store)
        self._requirements = fit

    def find(self, handle: str) -> LocalAdapter:
        """Checks the adapter out to a local folder, verifying every digest. Raises ArtifactError."""
        ref = ArtifactRef.parse(handle)
        if not self._store.list(f"artifacts/{ref.name}/versions"):  # the registry's error would name all artifacts
            raise ArtifactError(f"artifact `{ref}`", "unknown name in the model registry")
        artifact = self._artifacts.find(ref)
        self._requirements.check(artifact)
        self._requirements.check_rank(artifact, self._store)
        folder = self._checkout(artifact)
        return LocalAdapter(folder, sum(path.stat().st_size for path in folder.rglob("*") if path.is_file()))

    def _checkout(self, artifact: Artifact) -> Path:
        """Checks the actual sizes before copying, since the record may understate them."""
        stamps = [self._store.stamp(f"objects/{info['sha256']}") for info in artifact.files.values()]
        self._requirements.check_size(artifact, sum(int(stamp[-1]) for stamp in stamps if stamp is not None))
        return self._artifacts.checkout(artifact)
