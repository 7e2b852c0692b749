"""Artifacts: immutable versions under a name, with parents and metrics; stages point at versions.

In the store: `objects/DIGEST` holds each file once, `artifacts/NAME/versions/ID.json` describes a version.
A version's id is a digest of what it is (files, kind, base, parents): keeping the same thing twice gives one version.
"""

from __future__ import annotations

import fnmatch
import json
import re
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from lmray.artifacts.gc_guard import undisturbed
from lmray.artifacts.objects import Objects
from lmray.artifacts.stages import STAGES, StageLog, as_document, check_stage, spoilt
from lmray.config import Name
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, did_you_mean
from lmray.storage.files import build_once, folder_digests, sha256_json
from lmray.storage.store import Store

KINDS = {"adapter": ("adapter_config.json",), "model": ("config.json", "*.safetensors", "tokenizer_config.json")}
"""What an artifact may be, with the files that make it one: an adapter in PEFT's layout, a whole model with its
tokenizer in Hugging Face's."""
ALLOWED_FILES = (".safetensors", ".json", ".jinja", ".txt", ".model")
"""Endings an artifact may hold: tensors, JSON, and a tokenizer's text files. Never pickles."""

_ID = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True)
class ArtifactRef:
    """`NAME`, `NAME@STAGE` or `NAME@VERSION` (eight or more digits of the id)."""

    name: str
    at: str | None = None

    @classmethod
    def parse(cls, text: str) -> ArtifactRef:
        """Raises ArtifactError for text that is no reference."""
        name, sign, at = text.partition("@")
        try:
            name = TypeAdapter(Name).validate_python(name)
        except ValidationError:
            raise ArtifactError(
                f"artifact `{text}`", "is no artifact reference", allowed="NAME, NAME@STAGE, NAME@VERSION"
            ) from None
        if sign and not re.fullmatch(r"[a-z]+|[0-9a-f]{8,64}", at):
            raise ArtifactError(
                f"artifact `{text}`", f"`{at}` is neither a stage nor a version", allowed=", ".join(STAGES)
            )
        return cls(name, at if sign else None)

    def __str__(self) -> str:
        return f"{self.name}@{self.at}" if self.at else self.name


@dataclass(frozen=True)
class Artifact:
    """One version of something kept."""

    name: str
    id: str
    kind: str
    """`adapter` or `model`; see KINDS."""
    base: Mapping[str, Any]
    """The model it was trained from: `source`, `revision`, `digest` of its weights."""
    files: Mapping[str, Mapping[str, Any]]
    """`{path: {sha256, bytes}}`."""
    parents: tuple[str, ...] = ()
    """`NAME@VERSION` of the artifacts it was made from."""
    run_key: str = ""
    metrics: Mapping[str, float] = field(default_factory=dict)
    created: float = 0.0
    """Seconds since 1970."""
    origin: Mapping[str, Any] = field(default_factory=dict)
    """Where it came from, if another program made it: `source`, a folder or a place on the Hub. The same files from
    elsewhere are the same version."""

    @property
    def ref(self) -> str:
        return f"{self.name}@{self.id[:12]}"

    @property
    def num_bytes(self) -> int:
        return sum(facts["bytes"] for facts in self.files.values())

    def facts(self) -> dict[str, Any]:
        """Its record, as JSON types."""
        found = asdict(self)
        if not self.origin:  # what was trained here says it by its parents and its run
            del found["origin"]
        return found


class Artifacts:
    """The artifacts in a store."""

    def __init__(self, store: Store):
        self.store, self._objects = store, Objects(store)

    def keep(
        self,
        name: str,
        folder: Path,
        *,
        base: Mapping[str, Any],
        kind: str = "adapter",
        parents: tuple[str, ...] = (),
        run_key: str = "",
        metrics: Mapping[str, float] | None = None,
        origin: Mapping[str, Any] | None = None,
    ) -> Artifact:
        """Stores every file of `folder` as a version of `name`; the version's record is written last. Raises
        ArtifactError for files that may hold code, or that are no artifact of `kind`."""
        files = folder_digests(folder)
        if kind not in KINDS:
            raise ArtifactError(f"kind `{kind}`", "unknown", allowed=", ".join(KINDS), hint=did_you_mean(kind, KINDS))
        for pattern in KINDS[kind]:
            if not fnmatch.filter(files, pattern):
                raise ArtifactError(str(folder), f"is no {kind}: it has no {pattern}", allowed=", ".join(KINDS[kind]))
        for path in files:
            if not path.endswith(ALLOWED_FILES):
                raise ArtifactError(str(folder / path), "cannot be kept", allowed=" ".join(ALLOWED_FILES))
        content = {"kind": kind, "base": dict(base), "files": files, "parents": list(parents), "run_key": run_key}
        artifact = Artifact(
            name,
            sha256_json(content),
            kind,
            dict(base),
            files,
            parents,
            run_key,
            dict(metrics or {}),
            round(time.time(), 3),
            dict(origin or {}),
        )

        def write() -> None:
            for path, facts in files.items():
                self._objects.keep(facts["sha256"], folder / path)
            self.store.compare_and_swap(record_key(artifact.name, artifact.id), None, as_document(artifact.facts()))

        undisturbed(self.store, write)
        return self.find(ArtifactRef(name, artifact.id))

    def names(self) -> list[str]:
        """Names of all artifacts, sorted."""
        return sorted({key.split("/")[1] for key in self.store.list("artifacts") if "/versions/" in key})

    def versions(self, name: str) -> list[Artifact]:
        """All versions of `name`, oldest first."""
        keys = self.store.list(f"artifacts/{name}/versions")
        return sorted((self._read(key) for key in keys), key=lambda artifact: artifact.created)

    def stages(self, name: str) -> dict[str, str]:
        """`{stage: version id}`."""
        return StageLog(self.store, name).held()

    def find(self, ref: ArtifactRef | str) -> Artifact:
        """The version that `ref` names; without stage or version, the newest. ArtifactError lists what there is."""
        ref = ArtifactRef.parse(ref) if isinstance(ref, str) else ref
        versions = self.versions(ref.name)
        if not versions:
            names = self.names()
            allowed = ", ".join(names) or "nothing is kept yet"
            hint = did_you_mean(ref.name, names) or "`lmray run` of a job with `output.artifact` keeps one"
            raise ArtifactError(f"artifact `{ref}`", f"unknown name in {self.store.place}", allowed=allowed, hint=hint)
        if ref.at is None:
            return versions[-1]
        wanted = self.stages(ref.name).get(ref.at, ref.at)
        found = [artifact for artifact in versions if len(wanted) >= 8 and artifact.id.startswith(wanted)]
        if len(found) != 1:
            allowed = ", ".join([*self.stages(ref.name), *(artifact.id[:12] for artifact in versions)])
            what = f"no version or stage `{ref.at}`" if not found else f"`{ref.at}` fits {len(found)} versions"
            hint = f"lmray artifacts promote {ref.name} {ref.at}" if ref.at in STAGES else did_you_mean(ref.at, STAGES)
            raise ArtifactError(f"artifact `{ref}`", what, allowed=allowed, hint=hint)
        return found[0]

    def verify(self, artifact: Artifact) -> None:
        """Reads every stored file again and compares digests. Raises ArtifactError at the first that differs."""
        for path, facts in artifact.files.items():
            if not self._objects.is_intact(facts["sha256"]):
                raise self._corrupted(artifact, path)

    def checkout(self, artifact: Artifact) -> Path:
        """A local folder with the version's files, verified once; the same folder on every call. Raises ArtifactError
        where a stored file is not what was kept."""

        def build(folder: Path) -> None:
            for path, facts in artifact.files.items():
                if not self._objects.fetch(facts["sha256"], folder / path):
                    raise self._corrupted(artifact, path)

        return build_once(cache_root() / "artifacts" / artifact.id, build)

    def promote(self, ref: ArtifactRef | str, stage: str) -> Artifact:
        """Points `stage` at the version `ref` names and logs it. Raises ArtifactError for an unknown stage."""
        check_stage(stage)
        artifact = self.find(ref)
        stages = StageLog(self.store, artifact.name)
        stages.change("promote", stage, lambda log: artifact.id)
        if self.store.stamp(record_key(artifact.name, artifact.id)) is None:
            stages.withdraw(stage, artifact.id)
            raise ArtifactError(f"artifact `{artifact.ref}`", "was removed meanwhile", hint="promote another version")
        return artifact

    def rollback(self, name: str, stage: str) -> Artifact:
        """Points `stage` at the version it held before its last change. Raises ArtifactError where there was none, or
        where it was removed."""
        stages = StageLog(self.store, name)

        def earlier(log: list[dict[str, Any]]) -> str:
            version = stages.before(log, stage)
            if self.store.stamp(record_key(name, version)) is None:
                hint = f"lmray artifacts promote {name}@VERSION {stage}"
                raise ArtifactError(f"artifact `{name}@{stage}`", f"{version[:12]}, before it, was removed", hint=hint)
            return version

        return self.find(ArtifactRef(name, stages.change("rollback", stage, earlier)))

    def withdraw(self, name: str, stage: str) -> str | None:
        """Takes `stage` from its version, whose id is returned: it holds nothing then. A rollback gives it back."""
        check_stage(stage)
        held = self.stages(name).get(stage)
        if held is not None:
            StageLog(self.store, name).change("withdraw", stage, lambda log: None)
        return held

    def log(self, name: str) -> list[dict[str, Any]]:
        """Every change of a stage of `name`, oldest first."""
        return StageLog(self.store, name).entries()

    def _corrupted(self, artifact: Artifact, path: str) -> ArtifactError:
        found = f"is missing or corrupted in {self._objects.place(artifact.files[path]['sha256'])}"
        return ArtifactError(f"{artifact.ref}: {path}", found, hint="keep it again")

    def _read(self, key: str) -> Artifact:
        try:
            fields = json.loads(self.store.get(key) or b"{}")
            artifact = Artifact(**{"kind": "adapter", **fields, "parents": tuple(fields["parents"])})  # one kind, once
        except (ValueError, TypeError, KeyError):
            raise spoilt(self.store, key, "no record of a version") from None
        if key != record_key(artifact.name, artifact.id) or not _ID.fullmatch(
            str(artifact.id)
        ):  # both become parts of paths
            raise spoilt(self.store, key, "no record of the version it is named after")
        return artifact


def record_key(name: str, version: str) -> str:
    """Where a store holds what is known of the version of that id."""
    return f"artifacts/{name}/versions/{version}.json"
