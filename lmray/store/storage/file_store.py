"""File system backend: atomic writes by rename, compare-and-swap by a lock file."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from filelock import FileLock

from lmray.common.folders import make_folder
from lmray.store.storage.files import (
    check_writable,
    explain_write_errors,
    fsync,
    link_or_copy,
    make_temporary_path,
    remove_abandoned,
    remove_folder,
    sha256_file,
    write_atomic,
)
from lmray.store.storage.listings import FolderEntries


class FileStore:
    """A store whose keys are files below `root`. On a shared file system it serves a whole cluster."""

    def __init__(self, root: Path):
        self.root = root
        self.location = str(root)

    def get(self, key: str) -> bytes | None:
        try:
            return (self.root / key).read_bytes()
        except FileNotFoundError:
            return None

    def put(self, key: str, content: bytes | Path) -> None:
        with explain_write_errors(self.location):
            path = self._prepare(key)
            if isinstance(content, bytes):
                write_atomic(path, content)
            else:
                self._put_file(path, content, shutil.copyfile)

    def link(self, key: str, file: Path) -> None:
        """Like `put`, for a file that is never edited in place; see `link_or_copy`."""
        with explain_write_errors(self.location):
            self._put_file(self._prepare(key), file, link_or_copy)

    def copy(self, key: str, target: str) -> None:
        try:
            os.link(self.root / key, self.root / target)
        except OSError:  # `target` exists, or the file system has no hard links
            self.put(target, self.root / key)

    def _prepare(self, key: str) -> Path:
        path = self.root / key
        make_folder(path.parent)
        remove_abandoned(path.parent)
        return path

    def _put_file(self, path: Path, content: Path, copy: Callable[[Path, Path], object]) -> None:
        temporary = make_temporary_path(path)
        try:
            copy(content, temporary)
            fsync(temporary)
            os.replace(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)
        fsync(path.parent)

    def limit_memory(self) -> FileStore:
        return self

    def fetch(self, key: str, path: Path) -> bool:
        make_folder(path.parent)
        try:
            shutil.copyfile(self.root / key, path)
        except FileNotFoundError:
            return False
        return True

    def digest(self, key: str) -> str | None:
        try:
            return sha256_file(self.root / key)
        except FileNotFoundError:
            return None

    def list(self, prefix: str) -> list[str]:
        return sorted(self._walk(prefix))

    def list_after(self, prefix: str, key: str) -> Sequence[str]:
        return sorted(found for found in self._walk(prefix) if found > key)

    def sizes(self, prefix: str) -> dict[str, int]:
        stamps = {key: self.stamp(key) for key in sorted(self._walk(prefix))}
        return {key: stamp[-1] for key, stamp in stamps.items() if stamp is not None}  # else it was just removed

    def list_stamps(self, prefix: str) -> dict[str, tuple[int | str, ...]]:
        stamps: dict[str, tuple[int | str, ...]] = {}
        for entry in self._read_folder(prefix):
            key = f"{prefix}/{entry.name}"
            if entry.is_dir(follow_symlinks=False):
                stamps |= self.list_stamps(key)
                continue
            with suppress(FileNotFoundError):  # it was just removed
                status = entry.stat(follow_symlinks=False)
                stamps[key] = status.st_mtime_ns, status.st_ino, status.st_size
        return stamps

    def _walk(self, prefix: str) -> Iterator[str]:
        """The keys below folder `prefix`, without hidden ones and without following links to folders. Raises OSError
        for a folder that cannot be read."""
        folder = f"{prefix.strip('/')}/".lstrip("/")
        for entry in self._read_folder(folder):
            if entry.is_dir(follow_symlinks=False):
                yield from self._walk(folder + entry.name)
            elif entry.is_file() and not entry.name.startswith("."):
                yield folder + entry.name

    def _read_folder(self, prefix: str) -> Sequence[os.DirEntry[str]]:
        try:
            with os.scandir(f"{self.root}/{prefix}") as entries:
                return [entry for entry in entries if entry.name != "lost+found"]  # only root can read that
        except (FileNotFoundError, NotADirectoryError):
            return []

    def folders(self, prefix: str) -> list[str]:
        return sorted(entry.name for entry in self._read_folder(prefix) if entry.is_dir())

    def scan(self, prefix: str) -> FolderEntries:
        stamps = {}
        folders = []
        for entry in self._read_folder(prefix):
            if entry.is_dir():
                folders.append(entry.name)
            elif (stamp := self.stamp(f"{prefix}/{entry.name}")) is not None:
                stamps[entry.name] = stamp
        return FolderEntries(stamps, sorted(folders))

    def snapshot(self, prefix: str) -> FileStore:
        return self

    def stamp(self, key: str) -> tuple[int, ...] | None:
        try:
            stat = os.stat(f"{self.root}/{key}")  # hot path: avoids building a Path
        except FileNotFoundError:
            return None
        return stat.st_mtime_ns, stat.st_ino, stat.st_size  # each write is a rename, so the inode changes

    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool:
        with explain_write_errors(self.location), self.lock(key):
            if self.get(key) != expected:
                return False
            self.put(key, content)
            return True

    def remove(self, *keys: str) -> None:
        with explain_write_errors(self.location):
            for key in keys:
                path = self.root / key
                if key.endswith("/") and not path.is_symlink():  # what a link leads to lies outside the store
                    remove_folder(path)
                else:
                    path.unlink(missing_ok=True)

    def remove_empty_folders(self, prefix: str) -> None:
        """Removes the folders at and below `prefix` that hold no file."""
        if (self.root / prefix).is_symlink():
            return
        for folder, _, names in os.walk(self.root / prefix, topdown=False):
            if not names:
                with suppress(OSError):  # one of its subfolders stays
                    os.rmdir(folder)

    def check_writable(self) -> None:
        check_writable(self.root)

    def lock(self, key: str) -> FileLock:
        """The lock under which `compare_and_swap` changes `key`. It ends with its process, and writes no bytes."""
        path = self.root / key
        make_folder(path.parent)
        return FileLock(path.with_name(f".{path.name}.lock"))
