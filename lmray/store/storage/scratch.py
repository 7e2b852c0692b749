"""The hidden folder in which an export or a download is prepared, and from which an interrupted one is finished.

Its name follows from the target, so the same command finds what a killed process has left. A record beside it is the
lock, lists the files that went to the target, and is removed last. A link in the cache shows the folder to `lmray gc`.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from lmray.common.folders import make_folder
from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.store.storage.files import fsync, sha256_json

SUFFIX = ".lmray-tmp"
LINKS = "exports"
"""The cache's folder with a link to each scratch folder."""


@dataclass(frozen=True)
class Scratch:
    folder: Path
    _record: TextIO

    def remember(self, written: Path) -> None:
        """Records the files in `written` before they move to the target, where a repeated command may replace them."""
        self._record.write("\n" + json.dumps(_describe_files(written)))
        self._record.flush()
        os.fsync(self._record.fileno())

    def move_to(self, written: Path, target: Path) -> None:
        """Renames `written` to `target`. Raises ArtifactError if `target` has got files of somebody else meanwhile."""
        for path in (written, *written.rglob("*")):
            fsync(path)

        target = target.resolve()
        check_new_folder(target)
        self.remember(written)
        if target.exists() and any(target.iterdir()):  # the files of an interrupted attempt
            os.replace(target, self.folder / "replaced")
        os.replace(written, target)  # this replaces only an empty folder
        fsync(target.parent)


@contextmanager
def open_scratch(target: Path, parent: Path | None = None) -> Iterator[Scratch]:
    """Yields an empty hidden folder for `target`, in `parent` or else beside `target`, and removes it afterwards.

    Raises:
        ArtifactError: Another process is writing `target`.
    """
    target = target.resolve()
    folder = _get_folder(target, parent or target.parent)
    make_folder(folder.parent)
    with _get_record(folder).open("a", encoding="utf-8") as record:
        if not _try_lock(record):
            raise ArtifactError(str(target), "is being written by another process", hint="wait for it to end")
        with suppress(OSError):  # the link exists, or the cache is read-only
            make_folder(_get_link(folder).parent)
            _get_link(folder).symlink_to(folder)

        is_done = False
        try:
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(mode=0o700)
            yield Scratch(folder, record)
            is_done = True
        finally:
            shutil.rmtree(folder, ignore_errors=True)
            # After Ctrl-C, the record must still tell which of the target's files the same command may replace.
            if is_done or not _get_record(folder).stat().st_size or not target.exists():
                _forget(folder)


def check_new_folder(target: Path) -> None:
    """Raises ArtifactError unless `target` is missing, or holds only what an interrupted command wrote, unchanged."""
    target = target.resolve()
    if not target.exists():
        return
    hint = "choose a new folder"
    if not target.is_dir():
        raise ArtifactError(str(target), "already exists and is not empty", hint=hint)

    inner = _get_folder(target, target)  # a download into an existing folder is prepared inside it
    written = [*_read_record(_get_folder(target, target.parent)), *_read_record(inner)]
    names = {name for files in written for name in files}
    for path in target.rglob("*"):
        name = path.relative_to(target).as_posix()
        if name.startswith(inner.name):
            continue
        if path.is_dir() and not path.is_symlink():
            is_ours = any(other.startswith(f"{name}/") for other in names)
        else:
            is_ours = any(files.get(name) == _describe_file(path) for files in written)
        if not is_ours:
            raise ArtifactError(str(target), f"already exists and is not empty: it has {name}", hint=hint)


def has_scratch(target: Path) -> bool:
    """Whether a command is writing `target` from beside it, or was interrupted at that."""
    target = target.resolve()
    return _get_record(_get_folder(target, target.parent)).exists()


def list_scratch_links() -> list[Path]:
    """The cache's links to scratch folders, whose processes are running or were killed."""
    links = sorted((cache_root() / LINKS).glob("*"))
    return [link for link in links if link.is_symlink() and link.readlink().name.endswith(SUFFIX)]


def is_scratch_in_use(link: Path) -> bool:
    with suppress(OSError), _get_record(link.readlink()).open("r+", encoding="utf-8") as record:
        return not _try_lock(record)
    return False


def remove_scratch(link: Path) -> bool:
    """Removes the scratch folder behind `link`, unless a process uses it. Returns whether it is gone."""
    folder = link.readlink()
    if not folder.parent.is_dir():
        link.unlink()
        return True
    with _get_record(folder).open("a", encoding="utf-8") as record:
        if not _try_lock(record):
            return False
        if folder.exists():
            shutil.rmtree(folder)
        _forget(folder)
    return True


def _try_lock(record: TextIO) -> bool:
    try:
        fcntl.flock(record, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _forget(folder: Path) -> None:
    with suppress(OSError):
        _get_link(folder).unlink()
    _get_record(folder).unlink(missing_ok=True)


def _get_folder(target: Path, parent: Path) -> Path:
    return parent / f".{target.name}{SUFFIX}"


def _get_record(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.jsonl")


def _get_link(folder: Path) -> Path:
    return cache_root() / LINKS / sha256_json(str(folder))


def _read_record(folder: Path) -> list[dict[str, list[int]]]:
    """The files that each interrupted attempt was about to move to the target."""
    attempts = []
    with suppress(OSError):
        for line in _get_record(folder).read_text(encoding="utf-8").splitlines():
            with suppress(ValueError):  # a kill has cut the line short, so its files never moved
                attempts.append(json.loads(line))
    return attempts


def _describe_files(folder: Path) -> dict[str, list[int]]:
    files = [path for path in folder.rglob("*") if not path.is_dir()]
    return {path.relative_to(folder).as_posix(): _describe_file(path) for path in files}


def _describe_file(path: Path) -> list[int]:
    """Size and time, which a rename keeps. Weights are too large to be read again."""
    status = path.lstat()
    return [status.st_size, status.st_mtime_ns]
