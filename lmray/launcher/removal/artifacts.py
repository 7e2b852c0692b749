"""Removes versions of artifacts that nothing needs, and files that no version lists.

A version's record is removed before its files, so a kill leaves orphaned files, never a version without its files.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from lmray.errors import ArtifactError
from lmray.launcher.removal.reader import StoreReader
from lmray.launcher.removal.references import Reference, References, refuse_if_referenced
from lmray.store.artifacts.artifact import OBJECTS, Artifact, ArtifactRef, Artifacts, record_key
from lmray.store.artifacts.changes import announce_change
from lmray.store.artifacts.fingerprints import get_fingerprints_key
from lmray.store.artifacts.gc_guard import removal_lock
from lmray.store.artifacts.stages import encode_document
from lmray.store.artifacts.verdicts import verdicts_key
from lmray.store.audit.log import record
from lmray.store.storage.files import ABANDONED_AFTER_S
from lmray.store.storage.store import Store
from lmray.store.upgrade.registry import SIDE_FOLDERS

_DIGEST = re.compile(r"[0-9a-f]{64}")
_HISTORY_FOLDERS = "|".join(("evaluations", "verdicts", *SIDE_FOLDERS))
_HISTORY_FILE = re.compile(rf"(stages|registrations)\.json|({_HISTORY_FOLDERS})/[^/]+\.json|fingerprints/[^/]+\.bin")
"""Matches the files that lmray keeps in an artifact's folder beside the versions."""


@dataclass(frozen=True)
class Removal:
    """Versions and files to remove."""

    versions: tuple[Artifact, ...]
    files: Mapping[str, int]
    """The size in bytes, by key, of the files that only `versions` use.

    If `versions` is empty, these are the old files that no version uses.
    """
    retained: Mapping[str, str] = field(default_factory=dict)
    """Requested versions that are retained, each with the reason."""
    ignored_runs: Collection[str] = ()
    """Runs whose references do not count."""
    by_name: Collection[str] = ()
    """The versions that were selected by a bare `NAME`. Such a selection never removes the target of a rollback."""
    reader: StoreReader | None = field(default=None, compare=False, repr=False)
    """The reader that made the plan. It caches the records, so that `remove` need not read them all again."""

    @property
    def num_bytes(self) -> int:
        return sum(self.files.values())


def plan_removal(registry: Artifacts, refs: Sequence[str], *, ignored_runs: Collection[str] = ()) -> Removal:
    """Chooses the versions and files to remove. Removes nothing yet.

    Args:
        registry: The model registry to remove from.
        refs: The versions to remove. A bare `NAME` selects all unreferenced versions of that artifact. If `refs` is
            empty, the old files that no version lists are selected.
        ignored_runs: Runs whose references do not count; see `References`.

    Raises:
        ArtifactError: An explicitly named version is referenced, all selected versions are referenced, or a record
            cannot be read.
    """
    return _plan(registry, StoreReader(registry.store), refs, ignored_runs, by_name=())


def _plan(
    registry: Artifacts,
    reader: StoreReader,
    refs: Sequence[str],
    ignored_runs: Collection[str],
    *,
    by_name: Collection[str],
) -> Removal:
    references = References(reader, ignored=ignored_runs)
    versions = references.versions
    if not refs:
        return Removal((), _find_orphans(registry.store, references), reader=reader)

    requested: dict[str, Artifact] = {}
    explicit = set[str]()
    for ref in map(ArtifactRef.parse, refs):
        if ref.at:
            matches = [versions.get(str(ref)) or registry.find(ref)]
            explicit.add(matches[0].ref)
        else:
            matches = [version for version in versions.values() if version.name == ref.name] or [registry.find(ref)]
        requested |= {version.ref: version for version in matches}

    retained = _find_retained(references, requested, explicit.difference(by_name))
    removable = {ref: version for ref, version in requested.items() if ref not in retained}
    for ref in retained:
        if ref in explicit or not removable:
            refuse_if_referenced(f"artifact `{ref}`", retained[ref])

    shared = _list_files(version for ref, version in versions.items() if ref not in removable)
    return Removal(
        versions=tuple(removable.values()),
        files={key: size for key, size in _list_files(removable.values()).items() if key not in shared},
        retained={ref: holders[0].reason for ref, holders in retained.items()},
        ignored_runs=ignored_runs,
        by_name=removable.keys() - explicit,
        reader=reader,
    )


def remove(registry: Artifacts, removal: Removal) -> Removal:
    """Carries out `removal`, after checking the references again under the removal lock.

    Returns:
        The versions and files that were removed. A file that has come into use since the plan is kept.

    Raises:
        ArtifactError: A version in `removal` has been referenced since the plan.
    """
    store = registry.store
    reader = removal.reader or StoreReader(store)
    with removal_lock(store) as renew:
        refs = [artifact.ref for artifact in removal.versions]
        current = _plan(registry, reader, refs, removal.ignored_runs, by_name=removal.by_name)
        renew()
        _remove_records(reader, current.versions)
        for artifact in current.versions:
            store.remove(verdicts_key(artifact), get_fingerprints_key(artifact))
            record(store, "artifact.remove", artifact.ref, actor=registry.actor)
            renew()

        names = {artifact.name for artifact in current.versions}
        for name in names:
            _remove_history_if_empty(store, name)
        announce_change(store, *names)

        keys = list(current.files)
        for start in range(0, len(keys), 100):
            renew()
            store.remove(*keys[start : start + 100])
    return current


def _find_retained(
    references: References, requested: Mapping[str, Artifact], explicit: Collection[str]
) -> dict[str, list[Reference]]:
    """Returns the `requested` versions that must stay, each with the references that keep it.

    A reference from a version that is itself being removed does not count. A possible rollback does not keep a version
    in `explicit`, which the user has named.
    """
    retained: dict[str, list[Reference]] = {}

    def counts(ref: str, reference: Reference) -> bool:
        if reference.kind == "artifact":
            return reference.holder not in requested or reference.holder in retained
        return reference.kind != "rollback" or ref not in explicit

    # A version that is retained retains its ancestors in the next round.
    while True:
        found = {}
        for ref, version in requested.items():
            holders = [reference for reference in references.list_for_version(version) if counts(ref, reference)]
            if holders and ref not in retained:
                found[ref] = holders
        if not found:
            return retained
        retained.update(found)


def _list_files(versions: Iterable[Artifact]) -> dict[str, int]:
    """Returns the size of each file of `versions`, by its key. Only valid digests are accepted, so that a damaged
    record cannot make a removal delete other files."""
    entries = (entry for version in versions for entry in version.files.values())
    return {f"{OBJECTS}/{entry['sha256']}": entry["bytes"] for entry in entries if _DIGEST.fullmatch(entry["sha256"])}


def _find_orphans(store: Store, references: References) -> dict[str, int]:
    """Returns the size, by key, of the old files that no version lists.

    A new file may belong to a registration that is still running.
    """
    for ref, (reference, *_) in references.staged.items():
        if reference.kind == "stage" and ref not in references.versions:
            found = f"is {ref}, which has no record, so its files cannot be told from unused ones"
            hint = f"restore the record, or give the version up: {reference.hint}"
            raise ArtifactError(f"artifact `{reference.holder}`", found, hint=hint)

    listed = _list_files(references.versions.values())
    orphans = {}
    for name, stamp in store.scan(OBJECTS).stamps.items():
        key = f"{OBJECTS}/{name}"
        is_old = time.time() - int(stamp[0]) / 1e9 > ABANDONED_AFTER_S
        if _DIGEST.fullmatch(name) and key not in listed and is_old:
            orphans[key] = int(stamp[-1])
    return orphans


def _remove_records(reader: StoreReader, versions: Sequence[Artifact]) -> None:
    """Removes the records of `versions`, and restores them all if a version turns out to be needed.

    Promotions and endpoints do not take the removal lock, so stages and leases are read again afterwards. The records
    are also restored if that read fails.
    """
    store = reader.store
    try:
        store.remove(*(record_key(version.name, version.id) for version in versions))
        references = References(reader)
        for version in versions:
            if any(reference.kind != "rollback" for reference in references.list_deployments(version)):
                found = "was promoted during the removal, or an endpoint began to serve it, and is retained"
                raise ArtifactError(f"artifact `{version.ref}`", found)
    except BaseException:
        for version in versions:
            store.put(record_key(version.name, version.id), encode_document(version.to_record()))
        announce_change(store, *{version.name for version in versions})
        raise


def _remove_history_if_empty(store: Store, name: str) -> None:
    """Removes the stage log and the evaluations of an artifact that has no version left. Other files stay."""
    folder = f"artifacts/{name}/"
    versions = store.scan(f"{folder}versions").stamps
    if any(file.endswith((".json", ".damaged")) for file in versions):
        return

    keys = store.list(folder)
    history = [key for key in keys if _HISTORY_FILE.fullmatch(key.removeprefix(folder))]
    if len(history) == len(keys):
        store.remove(folder)
    else:
        store.remove(*history)
