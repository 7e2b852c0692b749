"""Atomic file and folder writes, write locks, digests and manifests."""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import platform
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

from lmray.common.folders import make_folder
from lmray.common.heartbeat import HEARTBEAT
from lmray.errors import ArtifactError, CapacityError, RunInUseError
from lmray.store.storage.cache_use import mark_in_use

MANIFEST = "manifest.json"
STOP_FILE = "stop"
"""A file of this name in the run folder asks all workers to save and exit."""
IN_USE = "the run is in use by another process"
WRITER_LOCK = ".writer.lock"
"""Lock held by the writing worker, which may outlive a killed driver by seconds."""
ABANDONED_AFTER_S = 24 * 3600.0
"""Age after which an untouched temporary file counts as abandoned."""
LARGE_BYTES = 2**28
"""Above this size, a folder is hashed in several threads, and a weight file is linked instead of copied."""
HASH_THREADS = 8
TEMPORARY_NAME = re.compile(r"\.(?P<name_and_host>.+)-(?P<pid>\d{1,9})-[0-9a-f]{8}\.tmp")
"""Matches the names of `make_temporary_path`."""
TRASH_SUFFIX = ".removed.tmp"
"""Ends the hidden name that a folder has while it is being removed."""
FULL = "is full"
WRITE_ERRORS = {
    errno.ENOSPC: FULL,
    errno.EDQUOT: FULL,
    errno.EFBIG: FULL,
    errno.EROFS: "is read-only",
    errno.EACCES: "is read-only for this user",
}
PROBE_WAIT_S = 0.05
"""How long a writer waits for a lock in any case, since `is_locked` takes the lock for a moment."""
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
"""Linux's identifier of the current boot."""
PID_NAMESPACE = Path("/proc/self/ns/pid")
"""Linux's identifier of this process's PID namespace."""


def write_atomic(path: Path, content: bytes | str) -> None:
    """Writes `content` to `path` by temporary name, fsync and rename."""
    make_folder(path.parent)
    temporary = make_temporary_path(path)
    try:
        with open(temporary, "wb") as file:
            file.write(content.encode() if isinstance(content, str) else content)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
    fsync(path.parent)


def keep_if_edited(path: Path, written_digest: str | None) -> Path | None:
    """Copies a generated file that is about to be written again, if somebody has edited it.

    Args:
        path: The file, which may be missing.
        written_digest: The SHA-256 of the file as lmray wrote it. If that is unknown, the file is always copied.

    Returns:
        The copy, `NAME.edited-DIGEST`, or None if no copy is needed. Its suffix keeps it out of globs like `*.jsonl`.
    """
    if not path.is_file() or (digest := sha256_file(path)) == written_digest:
        return None
    copy = path.with_name(f"{path.name}.edited-{digest[:8]}")
    write_atomic(copy, path.read_bytes())
    return copy


def make_temporary_path(path: Path) -> Path:
    """A unique hidden path in the folder of `path`, tagged with this host and process id."""
    return path.with_name(f".{path.name}.{_writer_id()}-{secrets.token_hex(4)}.tmp")


def _writer_id() -> str:
    return f"{platform.node()}-{os.getpid()}"


def remove_abandoned(folder: Path) -> None:
    """Removes the temporary files that killed processes left in `folder`."""
    for path in folder.glob(".*.tmp"):
        if path.is_file() and is_abandoned(path):
            path.unlink(missing_ok=True)


def is_abandoned(path: Path) -> bool:
    """Whether `path` is a temporary file or folder of lmray that no process will use again: one whose removal has
    begun, one of a process of this machine that is gone, or another machine's that is older than ABANDONED_AFTER_S."""
    if path.name.startswith(".") and path.name.endswith(TRASH_SUFFIX):
        return True
    match = TEMPORARY_NAME.fullmatch(path.name)
    if match is None:
        return False
    if match["name_and_host"].endswith(f".{platform.node()}"):
        return not is_process_running(int(match["pid"]))
    try:
        return time.time() - path.lstat().st_mtime > ABANDONED_AFTER_S
    except FileNotFoundError:  # its writer has finished
        return False


def remove_folder(path: Path) -> None:
    """Removes a folder so that readers see all of it or none. Finishes an interrupted removal of that folder too."""
    trash = path.with_name(f".{path.name}{TRASH_SUFFIX}")
    remove_tree(trash)
    with suppress(FileNotFoundError):
        os.replace(path, trash)
        remove_tree(trash)


def remove_tree(path: Path) -> None:
    """Removes a file or a folder, which may be missing."""
    while os.path.lexists(path):
        with suppress(FileNotFoundError):  # `lmray gc` may be removing it too
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()


def describe_write_error(error: BaseException) -> str | None:
    """Says why a place cannot be written, if that is what `error` is about."""
    return WRITE_ERRORS.get(error.errno or 0) if isinstance(error, OSError) else None


def is_disk_full(error: OSError) -> bool:
    return describe_write_error(error) == FULL


@contextmanager
def explain_write_errors(location: str) -> Iterator[None]:
    """Notes on an error of the block that the store at `location` is full or read-only. The error stays an OSError,
    since a job waits for such an error to pass."""
    try:
        yield
    except OSError as error:
        if (reason := describe_write_error(error)) and not hasattr(error, "__notes__"):
            error.add_note(f"the store {location} {reason}")
        raise


def describe_process() -> dict[str, Any]:
    """Identifies this process as the owner of a lock, for `has_exited`."""
    return {"host": platform.node(), "pid": os.getpid(), "machine": _machine_id()}


def has_exited(owner: Mapping[str, Any]) -> bool:
    """Whether `owner`, from `describe_process`, was a process of this machine that is gone."""
    machine = owner.get("machine")
    return machine is not None and machine == _machine_id() and not is_process_running(owner["pid"])


@cache
def _machine_id() -> str | None:
    """Identifier of the scope in which process ids are unique, or None if it cannot be determined."""
    try:
        return f"{BOOT_ID.read_text(encoding='ascii').strip()} {os.readlink(PID_NAMESPACE)}"
    except OSError:
        return None


def is_process_running(pid: int) -> bool:
    """True if a process with this id exists on this machine."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True


def write_json(path: Path, value: object) -> None:
    """Writes `value` atomically as indented JSON."""
    write_atomic(path, to_json(value))


def to_json(value: object) -> str:
    """`value` as indented JSON."""
    return json.dumps(value, indent=2, ensure_ascii=False) + "\n"


def read_json(path: Path, *, hint: str) -> Any:
    """Parses a JSON file. Raises ArtifactError with `hint` if it is corrupt, OSError if it cannot be read."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except ValueError as error:
        raise ArtifactError(str(path), f"is corrupt: {error}", hint=hint) from None


def fsync(path: Path) -> None:
    """Flushes a file's content, or a folder's entries, to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def check_writable(folder: Path) -> None:
    """Raises CapacityError if `folder`, which need not exist yet, is not writable. Writes nothing."""
    existing = next(path for path in (folder, *folder.parents) if path.exists())
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        problem = "is not writable" if existing.is_dir() else "is a file"
        hint = "set `storage` in the job, or LMRAY_STORE, to a writable folder"
        raise CapacityError(str(existing), problem, allowed="a folder of yours, on a read-write mount", hint=hint)


@contextmanager
def write_lock(folder: Path, *, lock_name: str = ".lock", wait_s: float = 0) -> Iterator[None]:
    """Locks `folder` until the block or process ends. Raises CapacityError if it is still held after `wait_s`."""
    make_folder(folder)
    lock = FileLock(folder / lock_name, timeout=max(wait_s, PROBE_WAIT_S))
    try:
        lock.acquire()
    except Timeout:
        hint = "wait for it, stop it, or choose another `name`"
        raise RunInUseError(str(folder), IN_USE, hint=hint) from None
    try:
        yield
    finally:
        lock.release()


def is_locked(path: Path) -> bool:
    """Whether a process holds the lock file at `path`. Needs no write access."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return False
    return False


def link_or_copy(source: str | Path, target: str | Path) -> None:
    """Hard-links a large file that lmray wrote, if the file system can, and makes it read-only: an edit would change
    both names. Copies any other."""
    with suppress(OSError):
        if os.stat(source).st_size > LARGE_BYTES:
            os.chmod(source, os.stat(source).st_mode & ~0o222)
            os.link(source, target)
            return
    shutil.copyfile(source, target)


def replace_folder(source: Path, target: Path, *, link: bool = False) -> None:
    """Copies folder `source` next to `target`, then renames it into place; an older `target` is replaced. `link`: see
    `link_or_copy`."""
    temporary = make_temporary_path(target)
    HEARTBEAT.beat(f"copying {source} to {target}")
    try:
        shutil.copytree(source, temporary, copy_function=link_or_copy if link else shutil.copy2)
        move_folder(temporary, target)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def move_folder(source: Path, target: Path) -> None:
    """Flushes folder `source` and renames it to `target` on the same file system, replacing an existing `target`."""
    replaced = make_temporary_path(target)
    for path in (source, *source.rglob("*")):
        fsync(path)
    try:
        if target.exists():
            os.replace(target, replaced)
        os.replace(source, target)
    finally:
        shutil.rmtree(replaced, ignore_errors=True)
    fsync(target.parent)


def build_once(folder: Path, build: Callable[[Path], None]) -> Path:
    """Returns `folder`, first creating it atomically if it is missing; concurrent callers build it once. `build`
    receives the path of the folder to create. Leftovers of a killed build are removed."""
    mark_in_use(folder)
    make_folder(folder.parent)
    scratch = folder.with_name(f".{folder.name}.tmp")
    with FileLock(folder.with_name(f".{folder.name}.lock")):
        if not folder.is_dir():
            shutil.rmtree(scratch, ignore_errors=True)
            try:
                build(scratch)
                for path in (scratch, *scratch.rglob("*")):
                    fsync(path)
                os.replace(scratch, folder)
            finally:
                shutil.rmtree(scratch, ignore_errors=True)
            fsync(folder.parent)
    return folder


def sha256_file(path: Path) -> str:
    """Hex digest of a file's content."""
    HEARTBEAT.beat(f"reading {path}")
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def sha256_json(value: object) -> str:
    """Hex digest of `value` as canonical JSON (sorted keys, no spaces)."""
    text = json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return hashlib.sha256(text.encode()).hexdigest()


def folder_digests(folder: Path, *, skip: Iterable[str] = (MANIFEST,)) -> dict[str, dict[str, Any]]:
    """`{relative path: {sha256, bytes}}` of every file below `folder`, sorted by path."""
    skipped = set(skip)
    paths = sorted(path for path in _list_files(folder) if path.name not in skipped)
    is_large = sum(path.stat().st_size for path in paths) > LARGE_BYTES
    with ThreadPoolExecutor(HASH_THREADS) as pool:  # it starts no thread before it has work
        entries = list(pool.map(_describe_file, paths) if is_large else map(_describe_file, paths))
    return {path.relative_to(folder).as_posix(): entry for path, entry in zip(paths, entries, strict=True)}


def _list_files(folder: Path) -> Iterator[Path]:
    for parent, _, names in os.walk(folder, onerror=raise_unless_missing):
        yield from filter(Path.is_file, (Path(parent, name) for name in names))


def raise_unless_missing(error: OSError) -> None:
    """The `onerror` of `os.walk`, which by default takes a folder that it cannot read for an empty one."""
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        raise error


def _describe_file(path: Path) -> dict[str, Any]:
    return {"sha256": sha256_file(path), "bytes": path.stat().st_size}


def write_manifest(folder: Path, **metadata: object) -> None:
    """Writes the manifest of a finished folder: the digests of all its files, and `metadata`. Call it last."""
    write_json(folder / MANIFEST, {**metadata, "files": folder_digests(folder)})


def verify_manifest(folder: Path, select: Callable[[Iterable[str]], Iterable[str]] = list) -> dict[str, Any]:
    """Verifies the files of `folder` that `select` picks, by default all, and returns its manifest. Raises
    ArtifactError for the first mismatch. A failed read is an OSError, since callers discard what is corrupt."""
    path = folder / MANIFEST
    try:
        manifest = json.loads(path.read_text(encoding="utf-8"))
        files = dict(manifest["files"])
    except FileNotFoundError:
        raise ArtifactError(str(folder), "has no manifest", hint="the folder is incomplete") from None
    except (IsADirectoryError, NotADirectoryError, ValueError, TypeError, KeyError) as error:
        raise ArtifactError(str(path), f"unreadable manifest: {error}", hint="the folder is incomplete") from None
    for name in select(files):
        if not (folder / name).is_file() or _describe_file(folder / name) != files[name]:
            problem = "is missing or does not match its manifest"
            raise ArtifactError(str(folder / name), problem, hint="restore it or remove the folder")
    return manifest
