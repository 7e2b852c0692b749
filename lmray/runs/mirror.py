"""This machine's copy of a run folder that lies in a bucket: programs write ordinary files, and the copy sends them.

What is in the bucket counts. An index in the copy says of every file what it was when both held the same, so that
only what changed since is brought or sent. Checkpoints have a module of their own: `bucket_checkpoints`.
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

from lmray.storage.files import MANIFEST, temporary_beside

INDEX, LOCK = ".copy.json", ".copy.lock"
"""Hidden, as all that belongs to one machine alone."""
APART = ("checkpoint-", "rejected-", "ray-train", "trials")
"""Folders whose names begin so are not sent: checkpoints, what Ray Train writes for itself, and a sweep's trials,
each of which is a run of its own."""
LAST = (MANIFEST, "result.json")
"""They say that what lies beside them is whole."""
PROGRESS = "progress.json"
"""How far an attempt is; nothing to whoever takes the run up after it."""
SMALL_BYTES = 16 * 2**20
"""Larger files are sent once they are whole, not while they are written."""


class Bucket(Protocol):
    """What a run asks of a `lmray.storage.bucket_store.BucketStore`."""

    root: Path
    place: str

    def get(self, key: str) -> bytes | None: ...
    def put(self, key: str, content: bytes | Path) -> None: ...
    def fetch(self, key: str, path: Path) -> bool: ...
    def list(self, prefix: str) -> list[str]: ...
    def list_all(self, prefix: str) -> Sequence[str]: ...
    def folders(self, prefix: str) -> list[str]: ...
    def tags(self, prefix: str) -> dict[str, str]: ...
    def copy(self, key: str, target: str) -> None: ...
    def remove(self, key: str) -> None: ...
    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool: ...


@dataclass
class Index:
    """What copy and bucket held when both were the same."""

    attempt: str = ""
    """The last one that took the copy up."""
    files: dict[str, list[Any]] = field(default_factory=dict)
    """By name: the tag in the bucket, and the facts of the file here."""


class RunCopy:
    """The copy of the folder at `prefix` of `store`. Processes of one machine share it, one at a time."""

    def __init__(self, store: Bucket, prefix: str):
        self.store, self.prefix, self.folder = store, prefix, store.root / prefix

    def bring(self, *, attempt: str | None = None, below: str = "", passing: bool = False) -> None:
        """Fetches what others changed in the bucket, and removes what they removed. `attempt` names who takes the run
        up: the first of its processes on a machine makes the copy exactly what the bucket holds, whatever an earlier
        one left here. `below`: only what lies in that folder. `passing`: nothing where another process of this machine
        brings or sends."""
        with suppress(_BusyError), self._alone(wait=not passing) as index:
            exactly = attempt is not None and index.attempt != attempt
            there = {name: tag for name, tag in self._there().items() if name.startswith(below)}
            for name, tag in there.items():
                if exactly and name == PROGRESS:
                    continue
                known, path = index.files.get(name), self.folder / name
                if known is None or known[0] != tag or (exactly and known[1] != _facts(path)):
                    self._fetch(name, path)
                    index.files[name] = [tag, _facts(path)]
            known_here = {*index.files, *(self._here() if exactly else ())}
            for name in [one for one in known_here if one.startswith(below) and one not in there]:
                (self.folder / name).unlink(missing_ok=True)
                index.files.pop(name, None)
            index.attempt = attempt or index.attempt

    def send(self, *, passing: bool = False) -> None:
        """Puts into the bucket what changed here since: first what others refer to, then what refers to it, and last
        removes what is gone. `passing`: only what is small and may change again, and nothing where another process of
        this machine brings or sends."""
        with suppress(_BusyError), self._alone(wait=not passing) as index:
            here = self._here()
            changed = [name for name, facts in here.items() if index.files.get(name, [None, None])[1] != facts]
            if passing:
                changed = [name for name in changed if here[name][0] <= SMALL_BYTES and _last(name) == 0]
            sent = {name: here[name] for name in sorted(changed, key=lambda one: (_last(one), one)) if self._send(name)}
            tags = self._there() if sent else {}
            index.files |= {name: [tags[name], facts] for name, facts in sent.items() if name in tags}
            for name in [one for one in index.files if one not in here]:
                self.store.remove(f"{self.prefix}/{name}")
                del index.files[name]

    def _send(self, name: str) -> bool:
        """False for a file that is gone meanwhile."""
        path = self.folder / name
        try:
            self.store.put(f"{self.prefix}/{name}", path if path.stat().st_size > SMALL_BYTES else path.read_bytes())
        except FileNotFoundError:
            return False
        return True

    def _fetch(self, name: str, path: Path) -> None:
        """Removed in the bucket meanwhile, the file stays as it is: the next one sees to it."""
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = temporary_beside(path)
        try:
            if self.store.fetch(f"{self.prefix}/{name}", temporary):
                os.replace(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)

    def _there(self) -> dict[str, str]:
        """Every loose file in the bucket, with its tag."""
        found = {key.removeprefix(f"{self.prefix}/"): tag for key, tag in self.store.tags(f"{self.prefix}/").items()}
        return {name: tag for name, tag in found.items() if is_sent(name.split("/"))}

    def _here(self) -> dict[str, list[int]]:
        """Every loose file in the copy, with its facts."""
        found = {}
        for folder, folders, files in os.walk(self.folder):
            place = Path(folder).relative_to(self.folder).parts
            folders[:] = [one for one in folders if is_sent([one])]
            for name in filter(lambda one: is_sent([one]), files):
                if (facts := _facts(Path(folder, name))) is not None:
                    found["/".join([*place, name])] = facts
        return found

    @contextmanager
    def _alone(self, *, wait: bool = True) -> Iterator[Index]:
        """The index, for this process alone, and kept afterwards, also of what was done before an error. Raises
        _BusyError where another is at it and this one does not `wait`."""
        self.folder.mkdir(parents=True, exist_ok=True)
        lock = FileLock(self.folder / LOCK, timeout=-1 if wait else 0)
        try:
            lock.acquire()
        except Timeout:
            raise _BusyError from None
        try:
            index = _read(self.folder / INDEX)
            before = _text(index)
            try:
                yield index
            finally:
                if (now := _text(index)) != before:
                    temporary = temporary_beside(self.folder / INDEX)
                    temporary.write_text(now, encoding="utf-8")
                    os.replace(temporary, self.folder / INDEX)
        finally:
            lock.release()


class _BusyError(Exception):
    """Another process of this machine brings or sends."""


def is_sent(parts: Iterable[str]) -> bool:
    """Whether a file with these parts of a path is part of the run, and no checkpoint's."""
    return not any(part.startswith((".", *APART)) for part in parts)


def _last(name: str) -> int:
    """The place in the order in which files are sent."""
    return LAST.index(file) + 1 if (file := name.rpartition("/")[2]) in LAST else 0


def _facts(path: Path) -> list[int] | None:
    """What is another once the file was written again."""
    try:
        facts = path.stat()
    except FileNotFoundError:
        return None
    return [facts.st_size, facts.st_mtime_ns, facts.st_ino]


def _read(path: Path) -> Index:
    try:
        return Index(**json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):  # there is none yet, or the machine went off in the midst
        return Index()


def _text(index: Index) -> str:
    return json.dumps({"attempt": index.attempt, "files": index.files})
