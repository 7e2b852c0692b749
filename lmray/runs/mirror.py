"""Local mirror of a run folder in an object store: programs write ordinary files, and the mirror uploads them.

The bucket is the source of truth. An index records each file's state at the last sync, so that only changes are
transferred. Checkpoints are handled by `bucket_checkpoints`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from filelock import FileLock, Timeout

from lmray.storage.files import MANIFEST, make_temporary_path

# Both are hidden, like all machine-local files.
INDEX = ".copy.json"
LOCK = ".copy.lock"
EXCLUDED_PREFIXES = ("checkpoint-", "rejected-", "ray-train", "trials")
"""Name prefixes that are not synced: checkpoints, Ray Train's own files, and sweep trials, which are separate runs."""
COMPLETION_MARKERS = (MANIFEST, "result.json")
"""Uploaded last, because they mark the files beside them as complete."""
PROGRESS = "progress.json"
"""Progress of one attempt; a later attempt ignores it."""
MAX_BACKGROUND_BYTES = 16 * 2**20
"""Background syncs skip larger files, which may still be being written."""


class Bucket(Protocol):
    """The operations of `lmray.storage.bucket_store.BucketStore` that a run needs."""

    root: Path
    location: str

    def get(self, key: str) -> bytes | None: ...
    def put(self, key: str, content: bytes | Path) -> None: ...
    def fetch(self, key: str, path: Path) -> bool: ...
    def list(self, prefix: str) -> list[str]: ...
    def list_all(self, prefix: str) -> Sequence[str]: ...
    def folders(self, prefix: str) -> list[str]: ...
    def etags(self, prefix: str) -> dict[str, str]: ...
    def copy(self, key: str, target: str) -> None: ...
    def remove(self, key: str) -> None: ...
    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool: ...


@dataclass
class MirrorIndex:
    """State of the mirror and the bucket at the last sync."""

    attempt: str = ""
    """The last attempt that used the mirror."""
    files: dict[str, list[Any]] = field(default_factory=dict)
    """The ETag in the bucket and the stamp of the local file, by file name."""


class RunMirror:
    """Mirror of the folder at `prefix` of `store`. Processes on one machine share it and sync one at a time."""

    def __init__(self, store: Bucket, prefix: str):
        self.store = store
        self.prefix = prefix
        self.folder = store.root / prefix

    def pull(self, *, attempt: str | None = None, subfolder: str = "", background: bool = False) -> None:
        """Downloads remote changes and applies remote deletions.

        The first call with a new `attempt` on a machine resets the mirror to the bucket's content, discarding local
        leftovers. `subfolder` limits the sync to that folder. With `background`, does nothing if another process on
        this machine is syncing.
        """
        with suppress(_BusyError), self._locked_index(wait=not background) as index:
            reset = attempt is not None and index.attempt != attempt
            remote = {name: tag for name, tag in self._remote_files().items() if name.startswith(subfolder)}
            for name, tag in remote.items():
                if reset and name == PROGRESS:
                    continue
                synced = index.files.get(name)
                path = self.folder / name
                if synced is None or synced[0] != tag or (reset and synced[1] != _stamp(path)):
                    self._download(name, path)
                    index.files[name] = [tag, _stamp(path)]
            local_names = {*index.files, *(self._local_files() if reset else ())}
            for name in [file for file in local_names if file.startswith(subfolder) and file not in remote]:
                (self.folder / name).unlink(missing_ok=True)
                index.files.pop(name, None)
            index.attempt = attempt or index.attempt

    def push(self, *, background: bool = False) -> None:
        """Uploads local changes, completion markers last, then applies local deletions. With `background`, skips large
        files and completion markers, and does nothing if another process on this machine is syncing."""
        with suppress(_BusyError), self._locked_index(wait=not background) as index:
            local = self._local_files()
            changed = [name for name, stamp in local.items() if index.files.get(name, [None, None])[1] != stamp]
            if background:
                changed = [name for name in changed if local[name][0] <= MAX_BACKGROUND_BYTES]
                changed = [name for name in changed if _upload_order(name) == 0]
            changed.sort(key=lambda name: (_upload_order(name), name))
            uploaded = {name: local[name] for name in changed if self._upload(name)}
            tags = self._remote_files() if uploaded else {}
            index.files |= {name: [tags[name], stamp] for name, stamp in uploaded.items() if name in tags}
            for name in [file for file in index.files if file not in local]:
                self.store.remove(f"{self.prefix}/{name}")
                del index.files[name]

    def _upload(self, name: str) -> bool:
        """Returns False if the file has been removed."""
        path = self.folder / name
        try:
            content = path if path.stat().st_size > MAX_BACKGROUND_BYTES else path.read_bytes()
            self.store.put(f"{self.prefix}/{name}", content)
        except FileNotFoundError:
            return False
        return True

    def _download(self, name: str, path: Path) -> None:
        """Leaves the local file if the object has been removed; the next pull deletes it."""
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = make_temporary_path(path)
        try:
            if self.store.fetch(f"{self.prefix}/{name}", temporary):
                os.replace(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)

    def _remote_files(self) -> dict[str, str]:
        """The ETag of every synced file in the bucket."""
        etags = {key.removeprefix(f"{self.prefix}/"): tag for key, tag in self.store.etags(f"{self.prefix}/").items()}
        return {name: tag for name, tag in etags.items() if is_synced(name.split("/"))}

    def _local_files(self) -> dict[str, list[int]]:
        """The stamp of every synced local file."""
        stamps = {}
        for folder, folders, files in os.walk(self.folder):
            parts = Path(folder).relative_to(self.folder).parts
            folders[:] = [entry for entry in folders if is_synced([entry])]
            for name in filter(lambda entry: is_synced([entry]), files):
                if (stamp := _stamp(Path(folder, name))) is not None:
                    stamps["/".join([*parts, name])] = stamp
        return stamps

    @contextmanager
    def _locked_index(self, *, wait: bool = True) -> Iterator[MirrorIndex]:
        """Locks the mirror and yields its index, which is saved on exit even after an error. Without `wait`, raises
        _BusyError if another process holds the lock."""
        self.folder.mkdir(parents=True, exist_ok=True)
        lock = FileLock(self.folder / LOCK, timeout=-1 if wait else 0)
        try:
            lock.acquire()
        except Timeout:
            raise _BusyError from None
        try:
            index = _read_index(self.folder / INDEX)
            before = _serialize(index)
            try:
                yield index
            finally:
                if (after := _serialize(index)) != before:
                    temporary = make_temporary_path(self.folder / INDEX)
                    temporary.write_text(after, encoding="utf-8")
                    os.replace(temporary, self.folder / INDEX)
        finally:
            lock.release()


class _BusyError(Exception):
    """Another process on this machine is syncing."""


def is_synced(parts: Iterable[str]) -> bool:
    """True if a file with these path components is synced by the mirror."""
    return not any(part.startswith((".", *EXCLUDED_PREFIXES)) for part in parts)


def _upload_order(name: str) -> int:
    """0 for ordinary files, higher for completion markers."""
    return COMPLETION_MARKERS.index(file) + 1 if (file := name.rpartition("/")[2]) in COMPLETION_MARKERS else 0


def _stamp(path: Path) -> list[int] | None:
    """Size, modification time and inode, which change when the file is rewritten; None if it is missing."""
    try:
        stat = path.stat()
    except FileNotFoundError:
        return None
    return [stat.st_size, stat.st_mtime_ns, stat.st_ino]


def _read_index(path: Path) -> MirrorIndex:
    try:
        return MirrorIndex(**json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):  # there is none yet, or a power loss truncated it
        return MirrorIndex()


def _serialize(index: MirrorIndex) -> str:
    return json.dumps({"attempt": index.attempt, "files": index.files})
