"""Local mirror of a run folder in an object store: programs write ordinary files, and the mirror uploads them.

The bucket is the source of truth. An index records each file's state at the last sync, so that only changes are
transferred. Checkpoints are handled by `bucket_checkpoints`, and `event_segments` says how the event log is stored.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

from filelock import FileLock, Timeout

from lmray.common.folders import make_folder
from lmray.store.run_folder import RunFolder
from lmray.store.runs.event_segments import (
    choose_segment,
    get_file_name,
    get_offset,
    join_segments,
    name_segment,
    select_segments,
)
from lmray.store.runs.layout import is_for_editing, list_foreign_files
from lmray.store.storage.files import MANIFEST, keep_if_edited, make_temporary_path, raise_unless_missing, write_atomic

# Both are hidden, like all machine-local files.
INDEX = ".copy.json"
LOCK = ".copy.lock"
EXCLUDED_PREFIXES = ("checkpoint-", "rejected-", "ray-train", "trials")
"""Name prefixes that are not synced: checkpoints, Ray Train's own files, and sweep trials, which are separate runs."""
WEIGHT_SUFFIXES = (".safetensors", ".gguf")
"""Files that only those download who ask for them: a model may be larger than the head's disk."""
COMPLETION_MARKERS = (MANIFEST, RunFolder.RESULT, RunFolder.WRITTEN)
"""Uploaded last, because they mark the files beside them as complete."""
OWNER = "owner.json"
"""Uploaded first, because a run that has its job file keeps its owner when it resumes, even a missing one."""
PROGRESS = "progress.json"
"""Progress of one attempt; a later attempt ignores it."""
MAX_BACKGROUND_BYTES = 16 * 2**20
"""Background syncs skip larger files, which may still be being written."""


class Bucket(Protocol):
    """The operations of `lmray.store.storage.bucket_store.BucketStore` that a run needs."""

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
    def remove(self, *keys: str) -> None: ...
    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool: ...


@dataclass
class MirrorIndex:
    """State of the mirror and the bucket at the last sync."""

    attempt: str = ""
    """The last attempt that used the mirror."""
    files: dict[str, list[Any]] = field(default_factory=dict)
    """The ETag in the bucket and the stamp of the local file, by file name."""
    logs: dict[str, dict[str, str | None]] = field(default_factory=dict)
    """For each event log, its segments in order with their ETags, and last the segment that would follow them."""

    def forget(self, name: str) -> None:
        self.files.pop(name, None)
        self.logs.pop(name, None)


class RunMirror:
    """Mirror of the folder at `prefix` of `store`. Processes on one machine share it and sync one at a time."""

    def __init__(self, store: Bucket, prefix: str):
        self.store = store
        self.prefix = prefix
        self.folder = store.root / prefix

    def pull(
        self, *, attempt: str | None = None, subfolder: str = "", background: bool = False, weights: bool = False
    ) -> None:
        """Downloads remote changes and applies remote deletions. Files of tensors are left out unless `weights` is set.

        The first call with a new `attempt` on a machine resets the mirror to the bucket's content, discarding local
        leftovers. `subfolder` limits the sync to that folder. With `background`, does nothing if another process on
        this machine is syncing.
        """
        with suppress(_BusyError), self._locked_index(wait=not background) as index:
            reset = attempt is not None and index.attempt != attempt
            objects = self._list_objects()
            remote = {name: tag for name, tag in _combine_etags(objects).items() if name.startswith(subfolder)}
            for name, tag in remote.items():
                synced = index.files.get(name)
                path = self.folder / name
                is_stale = synced is None or synced[0] != tag or (reset and synced[1] != _stamp(path))
                if not is_stale or (reset and name == PROGRESS):
                    continue

                make_folder(path.parent)
                if path.name == RunFolder.EVENTS:
                    self._download_log(name, objects, index, reset=reset)
                elif weights or not name.endswith(WEIGHT_SUFFIXES):
                    if is_for_editing(name) and synced is not None and synced[1] != _stamp(path):
                        keep_if_edited(path, None)
                    self._download(name, path)
                    index.files[name] = [tag, _stamp(path)]
                elif reset:  # or the next push would upload a leftover
                    self._discard(name, index)

            local_names = set(index.files)
            if reset:  # a result names this folder, so a user may have saved files here
                local = self._local_files().keys()
                own = local - set(list_foreign_files(local))
                local_names.update(name for name in own if not is_for_editing(name))
            for name in [file for file in local_names if file.startswith(subfolder) and file not in remote]:
                self._discard(name, index)
            index.attempt = attempt or index.attempt

    def push(self, *, background: bool = False) -> None:
        """Uploads local changes, completion markers last, then applies local deletions. With `background`, skips large
        files and completion markers, and does nothing if another process on this machine is syncing."""
        with suppress(_BusyError), self._locked_index(wait=not background) as index:
            local = self._local_files()
            changed = [name for name, stamp in local.items() if index.files.get(name, [None, None])[1] != stamp]
            logs = {name for name in changed if Path(name).name == RunFolder.EVENTS}
            changed = [name for name in changed if name not in logs]
            if background:
                changed = [name for name in changed if local[name][0] <= MAX_BACKGROUND_BYTES]
                changed = [name for name in changed if _upload_order(name) == 0]
            changed.sort(key=lambda name: (_upload_order(name), Path(name).name != OWNER, name))

            if (
                RunFolder.RESULT in changed and RunFolder.EVENTS in local
            ):  # a finished run has its log in one object, which any tool reads
                index.logs.pop(RunFolder.EVENTS, None)
                logs.add(RunFolder.EVENTS)
            # A run within this one's folder, such as a federation's site, uploads its log itself.
            logs = {
                name for name in logs if name == RunFolder.EVENTS or not (self.folder / name).with_name(INDEX).exists()
            }

            uploaded = [name for name in sorted(logs) if self._upload_log(name, index)]
            uploaded += [name for name in changed if self._upload(name)]
            objects = self._list_objects() if uploaded else {}
            for name in logs.intersection(uploaded):
                objects = self._settle_log(name, objects, index)
            tags = _combine_etags(objects)
            index.files |= {name: [tags[name], local[name]] for name in uploaded if name in tags}

            for name in [file for file in index.files if file not in local]:
                self.store.remove(*(f"{self.prefix}/{key}" for key in index.logs.get(name, [name])))
                index.forget(name)

    def _discard(self, name: str, index: MirrorIndex) -> None:
        """Removes the local file. As the index forgets it too, a push does not take that for a deletion."""
        (self.folder / name).unlink(missing_ok=True)
        index.forget(name)

    def _upload_log(self, name: str, index: MirrorIndex) -> bool:
        """Uploads the end of an event log as one segment. Returns False if the file has been removed."""
        try:
            content = (self.folder / name).read_bytes()
        except FileNotFoundError:
            return False

        chain = index.logs.get(name, {})
        segment = choose_segment(name, list(chain), content)
        start = get_offset(segment)
        # An upload that fails may have arrived all the same, so the next one must not begin after this segment.
        chain = {earlier: tag for earlier, tag in chain.items() if get_offset(earlier) < start}
        chain[segment] = None
        index.logs[name] = chain

        if start < len(content) or segment == name:
            self.store.put(f"{self.prefix}/{segment}", content[start:])
        chain[name_segment(name, content)] = None
        return True

    def _settle_log(self, name: str, objects: Mapping[str, str], index: MirrorIndex) -> dict[str, str]:
        """After an upload, notes the segments' ETags and removes the superseded ones. Returns the `objects` left."""
        if any(tag is not None and tag != objects.get(segment) for segment, tag in index.logs[name].items()):
            # Another writer has broken the chain, such as a worker that outlived its lease.
            index.logs[name] = {name: None}
            self._upload_log(name, index)
            objects = self._list_objects()

        *stored, following = index.logs[name]
        index.logs[name] = {segment: objects.get(segment) for segment in stored} | {following: None}
        superseded = set(select_segments(name, objects)) - {name, *stored}
        self.store.remove(*(f"{self.prefix}/{segment}" for segment in superseded))
        return {key: tag for key, tag in objects.items() if key not in superseded}

    def _download_log(self, name: str, objects: Mapping[str, str], index: MirrorIndex, *, reset: bool) -> None:
        """Assembles an event log, and downloads only the segments that the local file lacks."""
        path = self.folder / name
        stamp = _stamp(path)
        local = path.read_bytes() if stamp else b""
        is_modified = stamp != index.files.get(name, [None, None])[1]

        known = {}
        chain = {} if is_modified else index.logs.get(name, {})
        for segment, following in pairwise(chain):
            known[segment, chain[segment]] = local[get_offset(segment) : get_offset(following)]

        def read(segment: str) -> bytes | None:
            return known.get((segment, objects[segment])) or self.store.get(f"{self.prefix}/{segment}")

        while (joined := join_segments(name, objects, read)) is None:  # the writer has merged segments meanwhile
            objects = self._list_objects()
        content, segments = joined
        if not segments:  # the log has been removed; the next pull deletes the file
            return
        if stamp and is_modified and not reset and local.startswith(content):  # a writer on this machine is ahead
            return

        write_atomic(path, content)
        index.logs[name] = {segment: objects[segment] for segment in segments} | {name_segment(name, content): None}
        index.files[name] = [_combine_etags(objects)[name], _stamp(path)]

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
        temporary = make_temporary_path(path)
        try:
            if self.store.fetch(f"{self.prefix}/{name}", temporary):
                os.replace(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)

    def _list_objects(self) -> dict[str, str]:
        """The ETag of every synced object in the bucket."""
        etags = {key.removeprefix(f"{self.prefix}/"): tag for key, tag in self.store.etags(f"{self.prefix}/").items()}
        return {name: tag for name, tag in etags.items() if is_synced(name.split("/"))}

    def _local_files(self) -> dict[str, list[int]]:
        """The stamp of every synced local file. A push removes from the bucket what is not among them."""
        stamps = {}
        for folder, folders, files in os.walk(self.folder, onerror=raise_unless_missing):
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
        make_folder(self.folder)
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


def _combine_etags(objects: Mapping[str, str]) -> dict[str, str]:
    """The ETags of `objects` by file name. That of an event log consists of those of its segments."""
    tags: dict[str, str] = {}
    for key, tag in sorted(objects.items()):
        name = get_file_name(key)
        if name in objects:
            tags[name] = tags.get(name, "") + tag
    return tags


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
    return json.dumps({"attempt": index.attempt, "files": index.files, "logs": index.logs})
