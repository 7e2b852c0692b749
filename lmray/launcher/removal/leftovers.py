"""Finds and finishes what interrupted removals, and killed writers, have left in a store."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, CapacityError
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.launcher.removal.reader import StoreReader
from lmray.launcher.removal.references import References
from lmray.launcher.removal.run_files import is_marked, list_kept_files, remove_runs
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.layout import REMOVAL_MARK
from lmray.store.runs.listing import RUNS_FOLDER, is_running
from lmray.store.runs.written import warn_of_kept
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import is_abandoned, remove_tree
from lmray.store.storage.store import Store

FOLDERS = ("artifacts", "audit", "endpoints", "job-files", "job-inputs", "jobs", "objects", RUNS_FOLDER, "snapshots")
"""The folders of a store that are searched for temporary files."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class Leftovers:
    """What was left, each with its size in bytes."""

    runs: Mapping[str, int]
    """The runs that are marked for removal, by name."""
    versions: Mapping[str, int]
    """The versions that are marked for removal, by `NAME@VERSION`."""
    temporary: Mapping[Path, int]
    """The temporary files and folders that nobody will use again."""

    def list_sizes(self) -> list[int]:
        return [*self.runs.values(), *self.versions.values(), *self.temporary.values()]


def find_leftovers(store: Store, references: References, sizes: Mapping[str, int]) -> Leftovers:
    """Removes nothing yet. `sizes`: the size in bytes of every key of the store."""
    runs = {}
    for key in sizes:
        parts = key.split("/")
        if parts[0] == RUNS_FOLDER and parts[2:] == [REMOVAL_MARK] and not is_running(store, parts[1]):
            runs[parts[1]] = sum(size for file, size in sizes.items() if file.startswith(f"{RUNS_FOLDER}/{parts[1]}/"))

    marked = references.marked | references.removed
    versions = {ref: version.num_bytes for ref, version in marked.items()}
    return Leftovers(runs, versions, {path: _measure(path) for path in _find_abandoned(store)})


def remove_leftovers(reader: StoreReader, leftovers: Leftovers) -> Leftovers:
    """Finishes the removals, unless something has come to need a run or a version. Returns the part that is gone."""
    store = reader.store
    for path in leftovers.temporary:
        remove_tree(path)

    runs = {}
    for name, size in leftovers.runs.items():
        if not is_marked(store, name):  # a new run may have its name by now
            continue
        try:
            remove_runs(reader, [name], ignored=leftovers.runs)
        except (ArtifactError, CapacityError) as error:
            logger.warning(f"the interrupted removal of run `{name}` is not finished: {error}")
            continue
        runs[name] = size
        if kept := list_kept_files(store, name):
            warn_of_kept(f"run `{name}`", kept)

    versions = {}
    references = References(reader)
    if refs := sorted(leftovers.versions.keys() & (references.marked | references.removed).keys()):
        registry = Artifacts(store)
        try:
            remove(registry, plan_removal(registry, refs))
            versions = {ref: leftovers.versions[ref] for ref in refs}
        except ArtifactError as error:
            logger.warning(f"an interrupted removal of versions is not finished: {error}")
    return Leftovers(runs, versions, leftovers.temporary)


def _find_abandoned(store: Store) -> Iterator[Path]:
    """A bucket has no temporary files. Those inside a run are left to the run, whose workers share them."""
    if not isinstance(store, FileStore):
        return
    for top in FOLDERS:
        for parent, folders, files in os.walk(store.root / top):
            abandoned = [name for name in (*folders, *files) if name[0] == "." and is_abandoned(Path(parent, name))]
            yield from (Path(parent, name) for name in abandoned)
            folders[:] = [] if top == RUNS_FOLDER else [name for name in folders if name not in abandoned]


def _measure(path: Path) -> int:
    folder = FileStore(path.parent)
    stamps = folder.list_stamps(path.name).values() if path.is_dir() else [folder.stamp(path.name)]
    return sum(int(stamp[-1]) for stamp in stamps if stamp is not None)
