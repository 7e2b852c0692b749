"""Removes versions of artifacts that nothing needs, and files that no version lists.

A removal first sets a version's record aside as `ID.marked`, so that nothing new can find the version. It then checks
again that nothing needs the version, renames the record to `ID.removed`, deletes the files, and deletes that record
last. So a kill never leaves a version without its files, and the same command or `lmray gc` finishes the removal.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from lmray.errors import ArtifactError
from lmray.launcher.removal.reader import StoreReader
from lmray.launcher.removal.references import MARKED, REMOVED, Reference, References, refuse_if_referenced
from lmray.store.artifacts.artifact import OBJECTS, Artifact, ArtifactRef, Artifacts, get_recipe_key, record_key
from lmray.store.artifacts.changes import announce_change
from lmray.store.artifacts.fingerprints import get_fingerprints_key
from lmray.store.artifacts.gc_guard import removal_lock
from lmray.store.artifacts.verdicts import verdicts_key
from lmray.store.audit.log import record
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import ABANDONED_AFTER_S, TEMPORARY_NAME
from lmray.store.storage.store import Store
from lmray.store.upgrade.registry import SIDE_FOLDERS

_DIGEST = re.compile(r"[0-9a-f]{64}")
_HISTORY_FOLDERS = "|".join(("evaluations", "recipes", "verdicts", *SIDE_FOLDERS))
_HISTORY_FILE = re.compile(
    rf"(stages|registrations)\.json|({_HISTORY_FOLDERS})/[^/]+\.json|fingerprints/[^/]+\.bin|(.+/)?\.[^/]+\.json\.lock"
)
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
    checks_marked: bool = False,
) -> Removal:
    references = References(reader, ignored=ignored_runs)
    versions = references.versions
    if not refs:
        return Removal((), _find_orphans(registry.store, references), reader=reader)

    known = versions | references.removed
    requested: dict[str, Artifact] = {}
    explicit = set[str]()
    unknown = []
    for ref in map(ArtifactRef.parse, refs):
        if ref.at:
            matches = [version for version in known.values() if f"{version.name}@{version.id}".startswith(str(ref))]
        else:
            matches = [version for version in known.values() if version.name == ref.name]
        if not matches or (ref.at and (len(matches) > 1 or len(ref.at) < 8)):
            try:
                matches = [registry.find(ref)]
            except ArtifactError as error:
                unknown.append(error)
                continue
        requested |= {version.ref: version for version in matches}
        if ref.at:
            explicit.add(matches[0].ref)

    # An interrupted command may have finished with some of the versions that it names.
    if unknown and requested.keys().isdisjoint(references.marked | references.removed):
        raise unknown[0]

    # What needs a marked version is found by `remove`, which then puts the version's record back.
    exempt = references.removed.keys() | (() if checks_marked else references.marked.keys())
    retained = _find_retained(references, requested, explicit.difference(by_name), exempt)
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
        replan = partial(_plan, registry, reader, refs, removal.ignored_runs, by_name=removal.by_name)
        current = replan()
        renew()
        if current.versions:
            current = _mark_and_check(store, current.versions, partial(replan, checks_marked=True))

        # A version that returns after a kill must still have the versions that it derives from.
        for version in sorted(current.versions, key=lambda version: -version.created):
            if store.stamp(_get_key(version, MARKED)) is not None:
                _move_record(store, _get_key(version, MARKED), _get_key(version, REMOVED))
            renew()

        keys = list(current.files)
        for start in range(0, len(keys), 100):
            renew()
            store.remove(*keys[start : start + 100])

        for version in current.versions:
            store.remove(verdicts_key(version), get_fingerprints_key(version), get_recipe_key(version))
            record(store, "artifact.remove", version.ref, actor=registry.actor)
            renew()

        names = {version.name for version in current.versions}
        for name in names:
            _remove_history_if_empty(store, name)
        announce_change(store, *names)
        store.remove(*(_get_key(version, REMOVED) for version in current.versions))
        if isinstance(store, FileStore):
            for name in names:
                _remove_folder_if_empty(store, name)
    return current


def _get_key(version: Artifact, suffix: str) -> str:
    return f"artifacts/{version.name}/{version.id}.{suffix}"


def _move_record(store: Store, key: str, target: str) -> None:
    if store.stamp(target) is None:
        store.copy(key, target)
    store.remove(key)


def _mark_and_check(store: Store, versions: Sequence[Artifact], check: Callable[[], Removal]) -> Removal:
    """Sets the records of `versions` aside, and returns what `check` then returns.

    Jobs, promotions and endpoints do not take the removal lock, so one of them may have found a version just before.
    The records are put back if `check` refuses a version, or cannot read the store.
    """
    try:
        for version in versions:
            key = record_key(version.name, version.id)
            if store.stamp(key) is not None:
                # These may be of an earlier version with the same content.
                store.remove(_get_key(version, MARKED), _get_key(version, REMOVED))
                _move_record(store, key, _get_key(version, MARKED))
        return check()
    except BaseException as error:
        for version in versions:
            marked = _get_key(version, MARKED)
            if store.stamp(marked) is not None and store.stamp(_get_key(version, REMOVED)) is None:
                _move_record(store, marked, record_key(version.name, version.id))
        announce_change(store, *{version.name for version in versions})
        if isinstance(error, ArtifactError) and error.found.startswith("cannot be removed: "):
            reason = error.found.removeprefix("cannot be removed: ")
            error.found = f"was promoted or came into use during the removal, and is retained: {reason}"
        raise


def _find_retained(
    references: References, requested: Mapping[str, Artifact], explicit: Collection[str], exempt: Collection[str]
) -> dict[str, list[Reference]]:
    """Returns the `requested` versions that must stay, each with the references that keep it.

    A reference from a version that is itself being removed does not count. A possible rollback does not keep a version
    in `explicit`, which the user has named. The versions in `exempt` are never retained.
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
            if holders and ref not in retained and ref not in exempt:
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


def _remove_history_if_empty(store: Store, name: str) -> None:
    """Removes the stage log and the evaluations of an artifact that has no version left. Other files stay."""
    folder = f"artifacts/{name}/"
    versions = store.scan(f"{folder}versions").stamps
    if any(file.endswith((".json", ".damaged")) for file in versions):
        return

    if any(name.endswith(f".{MARKED}") for name in store.scan(folder[:-1]).stamps):
        return

    keys = store.list_stamps(folder[:-1])
    store.remove(*sorted(key for key in keys if _is_history(key.removeprefix(folder))))


def _is_history(path: str) -> bool:
    return bool(_HISTORY_FILE.fullmatch(path) or TEMPORARY_NAME.fullmatch(path.rpartition("/")[2]))


def _remove_folder_if_empty(store: FileStore, name: str) -> None:
    folder = f"artifacts/{name}"
    if (store.root / folder).is_symlink() and not store.list(folder):
        store.remove(f"{folder}/")
    elif not store.list(f"{folder}/versions") and not any(store.root.glob(f"{folder}/*.{MARKED}")):
        store.remove_empty_folders(folder)
