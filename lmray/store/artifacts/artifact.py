"""The model registry: named artifacts with immutable versions, lineage and metrics; stages point at versions.

In the store, `objects/DIGEST` holds each file once and `artifacts/NAME/versions/ID.json` describes a version. A
version's id is a digest of its files, kind, base and parents, so registering the same content twice gives one version.
"""

from __future__ import annotations

import fnmatch
import hashlib
import json
import re
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from lmray.common.logs import get_logger
from lmray.config import Name
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, did_you_mean
from lmray.store.artifacts.changes import announce_change
from lmray.store.artifacts.gc_guard import write_guarded
from lmray.store.artifacts.registrations import read_registrations, record_registration
from lmray.store.artifacts.stages import STAGES, StageLog, check_stage, encode_document, make_corrupt_error
from lmray.store.audit.log import get_default_actor, record
from lmray.store.audit.owners import format_owner, is_colleague
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.cache_links import link_cached_file
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import build_once, folder_digests, sha256_file, sha256_json
from lmray.store.storage.store import Store, read_all
from lmray.store.upgrade.registry import downgrade_version, upgrade_version

UNQUANTIZED = "unquantized"
"""The `scored_on` in the origin of a QLoRA adapter whose scores are of the original weights."""
KINDS = {"adapter": ("adapter_config.json",), "model": ("config.json", "*.safetensors", "tokenizer_config.json")}
"""Required files by artifact kind: an adapter in PEFT's layout, or a full model and tokenizer in Hugging Face's."""
ALLOWED_FILES = (".safetensors", ".json", ".jinja", ".txt", ".model")
"""Allowed file extensions: tensors, JSON and tokenizer files. Never pickles."""
WEIGHT_FILES = (".safetensors", ".gguf")
GGUF_FILE = "model.gguf"
"""The file that a quantized model may have in place of its safetensors."""
OBJECTS = "objects"
"""Folder of the store that holds the files of all artifacts, each once, under its SHA-256."""

_ID = re.compile(r"[0-9a-f]{64}")
logger = get_logger(__name__)


@dataclass(frozen=True)
class ArtifactRef:
    """`NAME`, `NAME@STAGE` or `NAME@VERSION` (eight or more digits of the id)."""

    name: str
    at: str | None = None

    @classmethod
    def parse(cls, text: str) -> ArtifactRef:
        """Raises ArtifactError if `text` is not a valid reference."""
        name, separator, at = text.partition("@")
        where = f"artifact `{text}`"
        try:
            name = TypeAdapter(Name).validate_python(name)
        except ValidationError:
            raise ArtifactError(where, "is not a valid reference", allowed="NAME, NAME@STAGE, NAME@VERSION") from None
        if separator and not re.fullmatch(r"[a-z]+|[0-9a-f]{8,64}", at):
            raise ArtifactError(where, f"`{at}` is neither a stage nor a version", allowed=", ".join(STAGES))
        return cls(name, at if separator else None)

    def __str__(self) -> str:
        return f"{self.name}@{self.at}" if self.at else self.name


@dataclass(frozen=True)
class Artifact:
    """One version of a registered adapter or model."""

    name: str
    id: str
    kind: str
    """`adapter` or `model`; see KINDS."""
    base: Mapping[str, Any]
    """The base model: `source`, `revision`, and the `digest` of its weights."""
    files: Mapping[str, Mapping[str, Any]]
    """`{path: {sha256, bytes}}`."""
    parents: tuple[str, ...] = ()
    """`NAME@VERSION` of the artifacts it was derived from."""
    run_key: str = ""
    metrics: Mapping[str, float] = field(default_factory=dict)
    created: float = 0.0
    """Seconds since the epoch."""
    origin: Mapping[str, Any] = field(default_factory=dict)
    """Where the version came from. This is not part of the version's id.

    An imported version has its `source`, a folder or a Hub repository. A trained version has the commits of its Hub
    `datasets`, the `mappings` of its data, and the `score_digests` of its metrics.
    """
    owner: str | None = None
    """Who first registered the version, as in the audit log; None if that was not recorded. Not part of the id."""

    @property
    def ref(self) -> str:
        return f"{self.name}@{self.id[:12]}"

    @property
    def scored_quantization(self) -> str | None:
        """The quantization of the base model on which this adapter's scores were measured. Without `scored_on`, as from
        a federation, the adapter was scored as it was trained."""
        scored_on = self.origin.get("scored_on", self.origin.get("quantization"))
        return scored_on if self.kind == "adapter" and scored_on != UNQUANTIZED else None

    @property
    def num_bytes(self) -> int:
        return sum(entry["bytes"] for entry in self.files.values())

    @property
    def gguf_file(self) -> str | None:
        """The file that holds a model's weights in place of safetensors, if there is one."""
        return GGUF_FILE if GGUF_FILE in self.files else None

    def to_record(self) -> dict[str, Any]:
        """The version's record, as JSON types."""
        return downgrade_version(asdict(self))


@dataclass(frozen=True)
class BucketFolder:
    """A folder in the registry's own bucket, whose files were hashed where they were written."""

    prefix: str
    files: Mapping[str, Mapping[str, Any]]
    """`{path: {sha256, bytes}}`."""

    def __str__(self) -> str:
        return self.prefix


class Artifacts:
    """The model registry of a store.

    Args:
        store: The store that holds the registry.
        actor: Who makes the changes, for the audit log. The default is the current user.
        audit_details: Extra fields for the audit log's entries about changes of stages.
    """

    def __init__(self, store: Store, *, actor: str | None = None, audit_details: Mapping[str, Any] | None = None):
        self.store = store
        self.actor = actor
        self._audit_details = audit_details

    def register(
        self,
        name: str,
        folder: Path | BucketFolder,
        *,
        base: Mapping[str, Any],
        kind: str = "adapter",
        parents: tuple[str, ...] = (),
        run_key: str = "",
        metrics: Mapping[str, float] | None = None,
        origin: Mapping[str, Any] | None = None,
        recipe: bytes | None = None,
        link: bool = False,
        is_repeated: bool = False,
    ) -> Artifact:
        """Registers the files of `folder` as a version of `name`, and returns that version.

        The version's record is written last, so no reader finds a version without its files. `base`, `kind`, `parents`,
        `run_key`, `metrics` and `origin` become the fields of the `Artifact`. With `link`, a file store hard-links
        large files, which become read-only. Content that is registered again keeps its version and its record, and
        becomes the version that the bare name means, unless a run repeats its registration (`is_repeated`): weights
        that it has registered before do not pass the versions of other runs. A version keeps its first `recipe`; see
        `lmray.store.artifacts.version_recipe`.

        Raises:
            ArtifactError: A file may contain code, `kind` is unknown, or a file that `kind` requires is missing.
        """
        files = folder.files if isinstance(folder, BucketFolder) else folder_digests(folder)
        if kind not in KINDS:
            raise ArtifactError(f"kind `{kind}`", "unknown", allowed=", ".join(KINDS), hint=did_you_mean(kind, KINDS))
        is_gguf = kind == "model" and GGUF_FILE in files and not fnmatch.filter(files, "*.safetensors")
        for pattern in KINDS[kind]:
            if not fnmatch.filter(files, pattern) and not (is_gguf and pattern == "*.safetensors"):
                problem = f"is not a valid {kind}: it has no {pattern}"
                raise ArtifactError(str(folder), problem, allowed=", ".join(KINDS[kind]))
        for path in files:
            if not path.endswith(ALLOWED_FILES) and not (is_gguf and path == GGUF_FILE):
                allowed = " ".join(ALLOWED_FILES)
                raise ArtifactError(f"{folder}/{path}", "this file type cannot be registered", allowed=allowed)
        content = {"kind": kind, "base": dict(base), "files": files, "parents": list(parents), "run_key": run_key}
        version = sha256_json(content)
        created = round(time.time(), 3)
        metrics = dict(metrics or {})
        origin = dict(origin or {})
        owner = self.actor or get_default_actor()
        artifact = Artifact(name, version, kind, dict(base), files, parents, run_key, metrics, created, origin, owner)

        put = self.store.link if link and isinstance(self.store, FileStore) else self.store.put

        def write() -> None:
            for path, entry in files.items():
                if isinstance(folder, BucketFolder):
                    self._copy_object(f"{folder}/{path}", entry)
                elif not self._is_intact(entry["sha256"]):
                    put(_object_key(entry["sha256"]), folder / path)
            if recipe is not None and self.store.stamp(get_recipe_key(artifact)) is None:
                self.store.put(get_recipe_key(artifact), recipe)
            if self.store.compare_and_swap(record_key(name, version), None, encode_document(artifact.to_record())):
                record(self.store, "artifact.register", artifact.ref, actor=self.actor, kind=kind)

        earlier = self._find_overtaken_version(artifact) if is_repeated else None
        if earlier is not None and self.store.stamp(record_key(name, version)) is None:
            # Before the record, so that the bare name never means this version. Other times are whole milliseconds.
            record_registration(self.store, name, version, at=self.read_registration_time(earlier) + 1e-4)
        write_guarded(self.store, write)
        if earlier is None:
            record_registration(self.store, name, version)
        announce_change(self.store, name)
        return self.find(ArtifactRef(name, version))

    def _find_overtaken_version(self, artifact: Artifact) -> Artifact | None:
        """The last version with the run key and the weights of `artifact`, if the newest version is another run's."""

        def list_weights(version: Artifact) -> list[str]:
            return [entry["sha256"] for path, entry in version.files.items() if path.endswith(WEIGHT_FILES)]

        ids = self._list_ids_by_registration(artifact.name)
        if not ids or self._read(record_key(artifact.name, ids[-1])).run_key == artifact.run_key:
            return None
        versions = self.list_by_registration(artifact.name)
        own = [version for version in versions if version.run_key == artifact.run_key]
        return next((version for version in reversed(own) if list_weights(version) == list_weights(artifact)), None)

    def names(self) -> list[str]:
        """Returns the sorted names of the artifacts that this user can read. An unreadable artifact is left out with a
        warning, so a removal must not rely on this list."""
        try:
            keys = self.store.list("artifacts")
        except PermissionError:
            keys = []
            for name in self.store.folders("artifacts"):
                try:
                    keys += self.store.list(f"artifacts/{name}/versions")
                except PermissionError as error:
                    logger.warning("artifact `%s` is left out, because it cannot be read: %s", name, error)
        return sorted({key.split("/")[1] for key in keys if "/versions/" in key})

    def versions(self, name: str) -> list[Artifact]:
        """All versions of `name`, oldest first."""
        keys = self.store.list(f"artifacts/{name}/versions")
        return sorted(self._read_all(keys), key=lambda artifact: artifact.created)

    def list_by_registration(self, name: str) -> list[Artifact]:
        """All versions of `name`, in the order of their last registrations. The last is what the bare name means."""
        times = read_registrations(self.store, name)
        return sorted(self.versions(name), key=lambda artifact: times.get(artifact.id, artifact.created))

    def _list_ids_by_registration(self, name: str) -> list[str]:
        """The ids of `list_by_registration`. Only the records of versions without a time of registration are read."""
        keys = {_get_id(key): key for key in self.store.list(f"artifacts/{name}/versions")}
        times = read_registrations(self.store, name)
        for version in self._read_all(key for id, key in keys.items() if id not in times):
            times[version.id] = version.created
        return sorted((id for id in keys if id in times), key=times.__getitem__)

    def read_registration_time(self, artifact: Artifact) -> float:
        """When the version was registered last, in seconds since the epoch."""
        return read_registrations(self.store, artifact.name).get(artifact.id, artifact.created)

    def stages(self, name: str) -> dict[str, str]:
        """Returns the id of the version that each stage of `name` holds."""
        return StageLog(self.store, name).current()

    def find(self, ref: ArtifactRef | str) -> Artifact:
        """Returns the version that `ref` names. A bare name means the version that was registered last.

        Raises:
            ArtifactError: No single version matches. The error lists the choices.
        """
        ref = ArtifactRef.parse(ref) if isinstance(ref, str) else ref
        where = f"artifact `{ref}`"
        wanted = "" if ref.at is None else self.stages(ref.name).get(ref.at, ref.at)
        if _ID.fullmatch(wanted) and (content := self.store.get(key := record_key(ref.name, wanted))):
            return decode_version(self.store, key, content)
        if len(wanted) >= 8:  # one record is read, however many versions there are
            keys = self.store.list(f"artifacts/{ref.name}/versions")
            matches = [key for key in keys if key.rpartition("/")[2].startswith(wanted)]
        else:
            matches = []
        if len(matches) == 1:
            return self._read(matches[0])

        ids = self._list_ids_by_registration(ref.name)
        if not ids:
            names = self.names()
            allowed = ", ".join(names) or "nothing is registered yet"
            hint = did_you_mean(ref.name, names) or "`lmray run` of a job with `output.artifact` registers one"
            raise ArtifactError(where, f"unknown name in {self.store.location}", allowed=allowed, hint=hint)
        if ref.at is None:
            return self._read(record_key(ref.name, ids[-1]))

        allowed = ", ".join([*self.stages(ref.name), *(id[:12] for id in ids)])
        problem = f"`{ref.at}` matches {len(matches)} versions" if matches else f"no version or stage `{ref.at}`"
        hint = f"lmray artifacts promote {ref.name} {ref.at}" if ref.at in STAGES else did_you_mean(ref.at, STAGES)
        raise ArtifactError(where, problem, allowed=allowed, hint=hint)

    def verify(self, artifact: Artifact) -> None:
        """Hashes every stored file. Raises ArtifactError at the first mismatch."""
        for path, entry in artifact.files.items():
            if not self._is_intact(entry["sha256"]):
                raise self._corrupt_error(artifact, path)

    def checkout(self, artifact: Artifact) -> Path:
        """Returns a folder in the local cache with the version's files, which are verified when they are fetched.

        Raises ArtifactError if a file is corrupt.
        """
        checkout = get_checkout_folder(artifact)

        def build(folder: Path) -> None:
            for path, entry in artifact.files.items():
                if artifact.kind == "model" and link_cached_file(checkout, path, folder / path, entry["sha256"]):
                    continue
                key = _object_key(entry["sha256"])
                if not self.store.fetch(key, folder / path) or sha256_file(folder / path) != entry["sha256"]:
                    raise self._corrupt_error(artifact, path)

        return build_once(checkout, build)

    def read_file(self, artifact: Artifact, path: str) -> bytes | None:
        """Reads a small file of the version, without a checkout.

        Returns None if the version has no such file. Raises ArtifactError if the file is corrupt.
        """
        if path not in artifact.files:
            return None
        digest = artifact.files[path]["sha256"]
        content = self.store.get(_object_key(digest))
        if content is None or hashlib.sha256(content).hexdigest() != digest:
            raise self._corrupt_error(artifact, path)
        return content

    def promote(self, ref: ArtifactRef | str, stage: str, *, check: Callable[[], None] | None = None) -> Artifact:
        """Points a stage at a version, logs the change, and returns the version.

        This is only the write. `lmray.serve.promotion.promote_version` also reads the gates' verdicts and the scores.

        Args:
            ref: The version to promote.
            stage: The stage to move.
            check: May raise to prevent the promotion. It is called again if any stage of the artifact moves before the
                promotion is written.

        Raises:
            ArtifactError: The stage or the version is unknown, or the version was removed during the promotion.
        """
        check_stage(stage)
        artifact = self.find(ref)
        details = dict(self._audit_details or {})
        if is_colleague(artifact.owner, self.actor):
            details["owner"] = artifact.owner
            if "@" not in str(ref):
                logger.warning("the %s", describe_newest(artifact))

        stages = StageLog(self.store, artifact.name, self.actor, details)

        def choose(log: list[dict[str, Any]]) -> str:
            if check is not None:
                check()
            return artifact.id

        stages.change("promote", stage, choose)
        if self.store.stamp(record_key(artifact.name, artifact.id)) is None:
            stages.withdraw(stage, artifact.id)
            hint = "promote another version"
            raise ArtifactError(f"artifact `{artifact.ref}`", "was removed during the promotion", hint=hint)
        return artifact

    def rollback(self, name: str, stage: str) -> Artifact:
        """Points `stage` at its previous version, and returns that version. Raises ArtifactError if there is no
        previous version, or if that version was removed."""
        stages = StageLog(self.store, name, self.actor, self._audit_details)

        def previous(log: list[dict[str, Any]]) -> str:
            version = stages.previous_version(log, stage)
            if self.store.stamp(record_key(name, version)) is None:
                hint = f"lmray artifacts promote {name}@VERSION {stage}"
                problem = f"the previous version {version[:12]} was removed"
                raise ArtifactError(f"artifact `{name}@{stage}`", problem, hint=hint)
            return version

        return self.find(ArtifactRef(name, stages.change("rollback", stage, previous)))

    def withdraw(self, name: str, stage: str) -> str | None:
        """Clears `stage`, and returns the id of the version that it held, if any. A rollback restores that version."""
        check_stage(stage)
        version = self.stages(name).get(stage)
        if version is not None:
            StageLog(self.store, name, self.actor, self._audit_details).change("withdraw", stage, lambda log: None)
        return version

    def stage_history(self, name: str) -> list[dict[str, Any]]:
        """The stage history of `name`, oldest first."""
        return StageLog(self.store, name).entries()

    def _copy_object(self, key: str, entry: Mapping[str, Any]) -> None:
        """Copies the file at `key` into the registry within the bucket, without downloading that file. Only its size is
        checked here. A checkout verifies its digest."""
        assert isinstance(self.store, BucketStore)
        stamp = self.store.stamp(key)
        if stamp is None or stamp[-1] != entry["bytes"]:
            problem = "is missing, or has changed since its run ended"
            raise ArtifactError(f"{self.store.location}/{key}", problem, hint="train it again")

        stored = self.store.stamp(_object_key(entry["sha256"]))
        _, etag, _ = stamp
        if etag and stored is not None and stored[1] == etag:  # a copy would change nothing
            return

        # Other versions may share the object, so unverified bytes replace it only if it is corrupt.
        if stored is None or stored[-1] != entry["bytes"] or not self._is_intact(entry["sha256"]):
            self.store.copy(key, _object_key(entry["sha256"]))

    def _is_intact(self, digest: str) -> bool:
        return self.store.digest(_object_key(digest)) == digest

    def _corrupt_error(self, artifact: Artifact, path: str) -> ArtifactError:
        problem = f"is missing or corrupt in {self.store.location}/{_object_key(artifact.files[path]['sha256'])}"
        return ArtifactError(f"{artifact.ref}: {path}", problem, hint="register it again")

    def _read(self, key: str) -> Artifact:
        return decode_version(self.store, key, self.store.get(key) or b"{}")

    def _read_all(self, keys: Iterable[str]) -> list[Artifact]:
        """Reads the records at `keys` concurrently. A version that was removed meanwhile is left out."""
        return [decode_version(self.store, key, content) for key, content in read_all(self.store, keys).items()]


def decode_version(store: Store, key: str, content: bytes) -> Artifact:
    """Decodes `content`, the version record at `key`. Raises ArtifactError if the record is corrupt."""
    try:
        fields = upgrade_version(json.loads(content), f"{store.location}/{key}")
        artifact = Artifact(**{**fields, "parents": tuple(fields["parents"])})
        has_digests = all(isinstance(entry["sha256"], str) and "bytes" in entry for entry in artifact.files.values())
    except (ValueError, TypeError, KeyError, AttributeError):
        raise make_corrupt_error(store, key, "not a version record") from None
    if not has_digests:
        raise make_corrupt_error(store, key, "a file has no digest or no size")

    # Both name and id become parts of paths.
    if key != record_key(artifact.name, artifact.id) or not _ID.fullmatch(str(artifact.id)):
        raise make_corrupt_error(store, key, "not the record of the version it is named after")
    return artifact


def describe_newest(artifact: Artifact) -> str:
    """Says who made `artifact`, the newest version of its name. The caller puts the word "the" before the text."""
    owner = format_owner(artifact.owner) if artifact.owner else "an unknown user"
    return f"newest version of `{artifact.name}`, {artifact.ref}, was made by {owner}"


def name_unquantized(name: str) -> str:
    """The name of the adapter or model from which the artifact `name` was quantized."""
    return f"{name[:52]}-unquantized"


def get_checkout_folder(artifact: Artifact) -> Path:
    """Where `Artifacts.checkout` puts the version on this machine."""
    return cache_root() / "artifacts" / artifact.id


def record_key(name: str, version: str) -> str:
    return f"artifacts/{name}/versions/{version}.json"


def _get_id(key: str) -> str:
    return key.rpartition("/")[2].removesuffix(".json")


def get_recipe_key(version: Artifact) -> str:
    return f"artifacts/{version.name}/recipes/{version.id}.json"


def _object_key(digest: str) -> str:
    return f"{OBJECTS}/{digest}"
