"""Which entries of the cache are in use, and when each was used last, so that `lmray gc` removes no other.

Several stores and users may share a cache, and only the processes know what they took from it. Each lists its entries
in a file of its own below `.in-use/`, on which it holds a lock until it ends, however it ends.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import threading
import time
from contextlib import suppress
from pathlib import Path

from lmray.common.folders import make_folder

FOLDER = ".in-use"


class _UseList:
    """The file of this process: one descriptor, however many entries it uses."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._root: Path | None = None
        self._descriptor: int | None = None
        self._names = set[str]()

    def add(self, root: Path, name: str) -> None:
        with self._lock:
            # The file has no link left if somebody has cleared the cache by hand.
            if self._descriptor is None or root != self._root or not os.fstat(self._descriptor).st_nlink:
                self._open(root)
            if name not in self._names:
                assert self._descriptor is not None
                os.write(self._descriptor, f"{name}\n".encode())
                self._names.add(name)

    def list_entries(self) -> list[Path]:
        with self._lock:
            return [] if self._root is None else [self._root / name for name in self._names]

    def _open(self, root: Path) -> None:
        self.close()
        make_folder(root / FOLDER)
        list_in_use(root)  # removes the files of ended processes

        # It gets its name once it is locked; before that, it would pass for the file of an ended process.
        name = f"{os.getpid()}-{secrets.token_hex(8)}"
        descriptor = os.open(root / FOLDER / f".{name}", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            os.replace(root / FOLDER / f".{name}", root / FOLDER / name)
        except OSError:
            os.close(descriptor)
            raise
        self._descriptor = descriptor
        self._root = root

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = None
        self._names.clear()


_USE_LIST = _UseList()
# A child starts a file of its own. It leaves its parent's open, as it may go on using those entries.
os.register_at_fork(after_in_child=_USE_LIST.__init__)


def mark_in_use(entry: Path) -> None:
    """Keeps `lmray gc` from the cache's `entry`, a file or folder, while this process lives, and notes the time. Call
    it before looking whether the entry exists. Does nothing outside the cache, or if that is read-only."""
    from lmray.config.places import cache_root  # a job's supervisor does without pydantic

    root = cache_root()
    if not entry.is_relative_to(root):
        return

    with suppress(OSError):
        _USE_LIST.add(root, entry.relative_to(root).as_posix())
    with suppress(OSError):
        if entry.is_dir():
            os.utime(entry)
        else:  # a file's modification time is a part of other entries' keys
            os.utime(entry, ns=(time.time_ns(), entry.stat().st_mtime_ns))


def list_own_entries() -> list[Path]:
    """The entries that this process has marked."""
    return _USE_LIST.list_entries()


def release_own_entries() -> None:
    """Withdraws the marks of this process, which must have finished with all its entries."""
    _USE_LIST.close()


def list_in_use(root: Path) -> set[str]:
    """The entries, as paths below the cache `root`, that living processes have marked."""
    names = set[str]()
    try:
        paths = [path for path in (root / FOLDER).iterdir() if not path.name.startswith(".")]
    except FileNotFoundError:  # `glob` would also pass over a folder that cannot be read
        return names

    for path in paths:
        with suppress(FileNotFoundError), open(path, encoding="utf-8") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                names.update(file.read().splitlines())
            else:
                with suppress(PermissionError):  # another user's
                    path.unlink()
    return names
