"""The fingerprints of the turns that a version was trained on, in `artifacts/NAME/fingerprints/ID.bin`.

They lie beside the version, so they are no part of its id, and no export has them. A file holds 8 bytes for each turn
of the version's own training; see `lmray.data.splitting.fingerprints`. The registry keeps the versions that a version
continues, so their fingerprints are not copied, except to a version that is imported from a run's folder.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.run_folder import RunFolder
from lmray.store.storage.store import Store

FINGERPRINTS_FILE = "fingerprints.bin"
"""The same content in a run folder, from which a registration takes it."""
FINGERPRINT_BYTES = 8


@dataclass(frozen=True)
class TrainedRows:
    """What is known of the rows on which some versions and their ancestors were trained."""

    contents: tuple[bytes, ...]
    """The stored fingerprints of each version that has them."""
    unknown: tuple[str, ...]
    """`NAME@VERSION` of the trained versions that have no fingerprints."""


def get_fingerprints_key(version: Artifact) -> str:
    return f"artifacts/{version.name}/fingerprints/{version.id}.bin"


def list_lineage(artifacts: Artifacts, refs: Iterable[str]) -> list[Artifact]:
    """The versions `refs` and all versions that they continue, each once. An ancestor that is gone is left out, as is
    the parent of a version that was copied from another store."""
    lineage: dict[str, Artifact] = {}
    pending = [artifacts.find(ref) for ref in refs]
    while pending:
        version = pending.pop()
        if version.ref in lineage:
            continue
        lineage[version.ref] = version
        pending += [artifacts.find(parent) for parent in version.parents if _is_registered(artifacts.store, parent)]
    return list(lineage.values())


def _is_registered(store: Store, ref: str) -> bool:
    name, _, id = ref.partition("@")
    return any(key.rpartition("/")[2].startswith(id) for key in store.list(f"artifacts/{name}/versions"))


def read_trained_rows(artifacts: Artifacts, refs: Iterable[str]) -> TrainedRows:
    """Reads the fingerprints of the versions `refs` and of their ancestors. Raises ArtifactError for a damaged file."""
    store = artifacts.store
    contents = []
    unknown = []
    for version in list_lineage(artifacts, refs):
        key = get_fingerprints_key(version)
        content = store.get(key)
        if content is not None:
            contents.append(_check_size(content, f"{store.location}/{key}"))
        elif version.run_key:  # an imported model is a base model like any other
            unknown.append(version.ref)
    return TrainedRows(tuple(contents), tuple(unknown))


def read_model_fingerprints(artifacts: Artifacts, model: str | Path) -> list[bytes]:
    """The stored fingerprints of all that `model`, a version or a folder in its run's folder, was trained on."""
    if isinstance(model, str):
        return list(read_trained_rows(artifacts, [model]).contents)

    own = read_run_fingerprints(model.resolve())
    if own is None:
        return []
    run = RunFolder(model.resolve().parent)
    details = run.read_result(hint="run its job again").get("details", {}) if run.is_finished else {}
    parents = [parent for parent in details.get("parents", ()) if _is_registered(artifacts.store, parent)]
    return [own, *read_trained_rows(artifacts, parents).contents]


def has_fingerprints(store: Store, version: Artifact) -> bool:
    return store.stamp(get_fingerprints_key(version)) is not None


def read_run_fingerprints(model_folder: Path) -> bytes | None:
    """The fingerprints of the run that has saved `model_folder`; None if the folder is not in such a run."""
    path = model_folder.parent / FINGERPRINTS_FILE
    return _check_size(path.read_bytes(), str(path)) if path.is_file() else None


def _check_size(content: bytes, where: str) -> bytes:
    if not content or len(content) % FINGERPRINT_BYTES:
        hint = "restore the file, or remove it to go on without knowing the rows that the model was trained on"
        raise ArtifactError(where, f"is damaged: {len(content)} bytes are no list of fingerprints", hint=hint)
    return content
