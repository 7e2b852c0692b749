"""Tells the files that lmray wrote in a run, and that are unchanged, from all others, and removes only the former.

A finished run lists its files in `written.json`, and a checkpoint in its manifest. Where there is no such list, the
names decide: see `lmray.store.runs.layout`.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import posixpath
import re
import shutil
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

from lmray.common.folders import make_folder
from lmray.common.logs import get_logger
from lmray.store.run_folder import RunFolder
from lmray.store.runs import layout
from lmray.store.runs.changes import join_some
from lmray.store.runs.mirror import INDEX as MIRROR_INDEX
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import MANIFEST, TEMPORARY_NAME, WRITER_LOCK, sha256_file, to_json
from lmray.store.storage.store import MAX_CONCURRENT_READS, Store

_LOCKS = (".lock", WRITER_LOCK)
_OF_OTHER_RANKS = (".safetensors", ".gguf", ".json.gz")
"""Weights and a profiler's traces, which a machine may write without the others ever fetching them."""
logger = get_logger(__name__)


class RunFiles:
    """The files of the run at `prefix` of `store`, as they are now. All paths are relative to the run's folder.

    Args:
        below: Limits the files to those in this subfolder.
        is_mirror: The store is a bucket's mirror, whose files have the times of their downloads.

    Attributes:
        stamps: The stamp of every file.
        kept: The files that lmray did not write, or that have changed since.
    """

    def __init__(self, store: Store, prefix: str, below: str = "", *, is_mirror: bool = False):
        self._store = store
        self._prefix = prefix
        self._below = below
        self._is_mirror = is_mirror
        self._read_list = cache(self._fetch_list)

        folder = f"{prefix}/{below}".rstrip("/")
        is_link = (store.root / folder).is_symlink()  # what a link leads to lies outside the store
        listed = {} if is_link else store.list_stamps(folder)
        self.stamps = {key.removeprefix(f"{prefix}/"): stamp for key, stamp in listed.items()}
        self._foreign = set(layout.list_foreign_files(self.stamps))
        tombstones = [path for path in self.stamps if path.rpartition("/")[2] == layout.TOMBSTONE]
        self._given_up = tuple(path.removesuffix(layout.TOMBSTONE) for path in tombstones)
        with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
            verdicts = zip(self.stamps, pool.map(self._is_own, self.stamps), strict=True)
            self.kept = sorted(path for path, is_own in verdicts if not is_own and path not in tombstones)

    def list_own(self) -> list[str]:
        """The files that a removal takes."""
        own = self.stamps.keys() - set(self.kept)
        if self.kept:
            own -= {folder + layout.TOMBSTONE for folder in self._given_up}
        return sorted(own)

    def list_edited(self) -> list[str]:
        """The kept files that have one of lmray's names, so that lmray may have written them, and may do so again."""
        return [path for path in self.kept if path not in self._foreign and layout.has_its_table(path, self.stamps)]

    def claim_unlisted_sheets(self) -> None:
        """If the run has no list, counts a sheet as lmray's unless it has been written since the run's result."""
        if RunFolder.WRITTEN in self.stamps or self._given_up:
            return
        ended_at = int(self.stamps[RunFolder.RESULT][0]) if RunFolder.RESULT in self.stamps else math.inf
        sheets = filter(layout.is_for_editing, self.list_edited())
        claimed = [path for path in sheets if self._is_mirror or int(self.stamps[path][0]) <= ended_at]
        self.kept = [path for path in self.kept if path not in claimed]

    def remove(self, *, spared: Collection[str] = ()) -> None:
        """Removes lmray's files but the `spared`, and the folders that are then empty. It needs no free space, and if
        it is interrupted, the files that are left are judged as before."""
        own = [path for path in self.list_own() if path not in spared]
        steps = [[path for path in own if _rank_for_removal(path) == rank] for rank in range(5)]
        results, contents, names, lists, locks = steps
        for paths in (results, contents, names):
            self._store.remove(*(f"{self._prefix}/{path}" for path in paths))

        # Without its list, an edited file would pass for lmray's.
        edited = {_find_list(path) for path in self.kept if self._has_own_name(path)}
        for path in edited.intersection(lists):
            self._store.put(posixpath.join(self._prefix, posixpath.dirname(path), layout.TOMBSTONE), b"")

        for paths in (lists, locks):
            self._store.remove(*(f"{self._prefix}/{path}" for path in paths))
        if isinstance(self._store, FileStore):
            self._store.remove_empty_folders(f"{self._prefix}/{self._below}")

    def _has_own_name(self, path: str) -> bool:
        return path not in self._foreign and not layout.is_for_editing(path)

    def _is_own(self, path: str) -> bool:
        if path == _find_list(path) or path in (*_LOCKS, layout.REMOVAL_MARK):
            return True
        if path.startswith(self._given_up):
            return False

        checkpoint = layout.find_checkpoint(path)
        if not checkpoint and path in self._foreign:
            return False
        if not checkpoint and layout.is_state(path):
            return True

        list_path = _find_list(path)
        name = path.removeprefix(checkpoint or layout.find_inner_run(path))
        found = self._read_list(list_path)
        if found is None:
            return self._has_own_name(path)
        entries, listed_at = found
        time_ns = int(self.stamps[path][0])
        if name in entries and "/rejected-" in f"/{checkpoint}":  # it was rejected because it has changed
            return True
        if name in entries and not checkpoint and not layout.has_its_table(name, entries):
            return False
        if name in entries:
            return self._is_unchanged(path, entries[name], is_older=time_ns <= listed_at)

        if checkpoint:
            return re.fullmatch(r"part-\d+\.json", name) is not None or bool(TEMPORARY_NAME.fullmatch(name))
        # The machine that wrote the list may have lacked what other machines had uploaded by then.
        if not name.endswith(_OF_OTHER_RANKS):
            return False
        return self._is_mirror if isinstance(self._store, FileStore) else time_ns <= listed_at

    def _is_unchanged(self, path: str, entry: Mapping[str, Any], *, is_older: bool) -> bool:
        """Compares a file with its `entry` in a list. `is_older`: the file was not written after the list."""
        time_ns, *_, size = self.stamps[path]
        if size != entry.get("bytes"):
            return False

        is_folder = isinstance(self._store, FileStore)
        if "sha256" not in entry:  # weights, which would take too long to read
            if not is_folder:
                return is_older
            written_ns = entry.get("time_ns", 0)
            return self._is_mirror or time_ns in (written_ns, written_ns // 10**9 * 10**9)  # tar keeps whole seconds

        # A digest costs a download in a bucket, and minutes in a checkpoint.
        is_costly = not is_folder or bool(layout.find_checkpoint(path))
        if is_costly and (is_older or self._is_mirror) and not layout.is_for_editing(path):
            return True
        return self._store.digest(f"{self._prefix}/{path}") == entry["sha256"]

    def _fetch_list(self, path: str) -> tuple[dict[str, Any], int] | None:
        """The entries of the list at `path`, and the time of the list. None if the list is missing or corrupt."""
        key = f"{self._prefix}/{path}"
        if not self._below or path.startswith(f"{self._below}/"):
            stamp = self.stamps.get(path)
        else:
            stamp = self._store.stamp(key)
        if stamp is None:
            return None

        try:
            files = json.loads(self._store.get(key) or b"")["files"]
            return {name: dict(entry) for name, entry in files.items()}, int(stamp[0])
        except (ValueError, TypeError, KeyError, AttributeError):
            return None


def open_local_files(folder: Path, below: str = "") -> RunFiles:
    """The files of the run that this machine writes in `folder`, which may be a link or a bucket's mirror."""
    folder = folder.resolve()
    return RunFiles(FileStore(folder.parent), folder.name, below, is_mirror=(folder / MIRROR_INDEX).exists())


def list_copies(store: Store, prefix: str, below: str = "") -> list[RunFiles]:
    """The files of a run in `store`, and for a bucket also those in this machine's mirror."""
    copies = [RunFiles(store, prefix, below)]
    if not isinstance(store, FileStore):
        copies.append(RunFiles(FileStore(store.root), prefix, below, is_mirror=True))
    return copies


def remove_written(store: Store, prefix: str, below: str = "") -> bool:
    """Removes what lmray wrote in the folder `below` of the run at `prefix`, also in a bucket's mirror, and warns of
    the files that stay. Returns whether the folder is gone."""
    copies = list_copies(store, prefix, below)
    folder = f"{prefix}/{below}".rstrip("/")
    kept = sorted({path for files in copies for path in files.kept})
    if kept:
        if any(files.list_own() for files in copies):
            warn_of_kept(f"{store.location}/{prefix}", kept)
        for files in copies:
            files.remove()
        return False

    # A folder goes at once. In a bucket it cannot, and there a folder without its manifest counts as incomplete.
    if isinstance(store, FileStore):
        store.remove(f"{folder}/")
    else:
        store.remove(f"{folder}/{MANIFEST}")
        store.remove(*(f"{prefix}/{path}" for path in copies[0].stamps))
        shutil.rmtree(store.root / folder, ignore_errors=True)
    return True


def remove_subfolder(path: Path) -> bool:
    """Like `remove_written`, for a folder that lies directly in a run's folder on this machine."""
    return remove_written(FileStore(path.parent.parent), path.parent.name, path.name)


def warn_of_kept(where: str, paths: Collection[str]) -> None:
    logger.warning(f"{where} keeps the files that lmray did not write, or that were changed: {join_some([*paths])}")


def clear_subfolder(path: Path) -> None:
    """Moves the user's files out of the folder `path` of a run, which lmray is about to replace as a whole."""
    run = path.parent
    files = open_local_files(run, path.name)
    if not files.kept:
        return

    aside = next(folder for number in count(1) if not (folder := run / f"kept-{path.name}.{number}").exists())
    for name in files.kept:
        target = aside / Path(name).relative_to(path.name)
        make_folder(target.parent)
        os.replace(run / name, target)
    logger.warning(f"{path} is written again, so {join_some(files.kept, ', ')} moved to {aside.name}")


def keep_edited_files(folder: Path, names: Collection[str] | None = None) -> None:
    """Copies the files of a finished run that lmray may write again, and that somebody has edited.

    Args:
        folder: The run's folder on this machine.
        names: The only files that will be written. By default, any file with one of lmray's names may be.
    """
    if not RunFolder(folder).is_finished:
        return

    files = open_local_files(folder)
    for path in files.list_edited():
        if layout.find_inner_run(path) or layout.find_checkpoint(path):
            continue
        if (names is not None and path not in names) or not (folder / path).is_file():
            continue

        # A copy must not lie among a model's files, which are registered and replaced together.
        place = path if "/" not in path or path.startswith(("answers/", "data/")) else f"kept-{path}"
        copy = folder / f"{place}.edited-{sha256_file(folder / path)[:8]}"
        FileStore(folder).put(copy.relative_to(folder).as_posix(), folder / path)
        logger.warning(f"{folder / path} may have been edited, and may be written again; it is kept as {copy}")


def unlist_files(folder: Path) -> None:
    """Removes the list of the run in `folder`, before lmray writes its files again. Edited files are kept as copies."""
    keep_edited_files(folder)
    (folder / RunFolder.WRITTEN).unlink(missing_ok=True)


def reopen_run(folder: Path) -> None:
    """Like `unlist_files`, and makes the run unfinished."""
    unlist_files(folder)
    (folder / RunFolder.RESULT).unlink(missing_ok=True)


def rewrite_file(store: Store, prefix: str, name: str, content: bytes) -> None:
    """Replaces the file `name` of the finished run at `prefix`, and its entry in the run's list."""
    store.put(f"{prefix}/{name}", content)
    with suppress(ValueError, TypeError, KeyError):  # without a list, the files' names decide
        written = json.loads(store.get(f"{prefix}/{RunFolder.WRITTEN}") or b"")
        written["files"][name] = {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}
        store.put(f"{prefix}/{RunFolder.WRITTEN}", to_json(written).encode())


def _find_list(path: str) -> str:
    """The path of the list that would have the file at `path`."""
    if checkpoint := layout.find_checkpoint(path):
        return checkpoint + MANIFEST
    return layout.find_inner_run(path) + RunFolder.WRITTEN


def _rank_for_removal(path: str) -> int:
    """An interrupted removal must leave a run that does not look finished, and whose other files are still known."""
    if path == RunFolder.RESULT:
        return 0
    if path in (*_LOCKS, layout.REMOVAL_MARK):
        return 4
    if path == _find_list(path):
        return 3
    return 2 if layout.names_other_files(path) else 1
