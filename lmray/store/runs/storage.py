"""Run storage: a folder shared by all machines, or a bucket with a local mirror on each.

Contexts and launchers use `RunStorage` and do not know the difference. For a shared folder most methods are no-ops.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Protocol, cast

from lmray.store.runs import checkpoints
from lmray.store.runs.bucket_storage import BucketRunStorage
from lmray.store.runs.mirror import Bucket
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import STOP_FILE, fsync, write_lock
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import NamedJob, Store, open_store


class RunStorage(Protocol):
    """Storage of one run: its files, write lock, stop request and checkpoints."""

    folder: Path
    """The run folder on this machine."""
    location: str
    """Path or URL for messages, the same on all machines."""
    is_shared: bool
    """True if all machines see `folder` itself."""

    def pull(self) -> None:
        """Syncs `folder` from the store, except for checkpoints and weights. Call it before reading the folder."""
        ...

    def exists(self) -> bool:
        """True if the run has any files."""
        ...

    def sibling(self, name: str) -> RunStorage:
        """Storage of the run `name` in the same parent folder."""
        ...

    def rename(self, name: str) -> None:
        """Renames the run to the unused `name`. Requires the write lock."""
        ...

    def write_lock(self, *, lock_name: str = ".lock", wait_s: float = 0) -> AbstractContextManager[None]:
        """Like `lmray.store.storage.files.write_lock`, across all machines."""
        ...

    def syncing_up(
        self, retry: Retry, *, attempt: str | None = None, weights: bool = True
    ) -> AbstractContextManager[None]:
        """Uploads files written to `folder` in the background, and all remaining ones on exit. `attempt` is shared by
        all processes that work on the run together. It pulls first, and with `weights` also those that a worker needs
        to resume; a process that only writes records does without."""
        ...

    def syncing_down(self) -> AbstractContextManager[None]:
        """Keeps `folder` up to date with other machines' writes, with a delay of a few seconds."""
        ...

    def refresh(self) -> None:
        """Pulls remote changes once and keeps local ones. Does nothing if the store is unavailable."""
        ...

    def join_attempt(self, attempt: str) -> None:
        """Like `pull`, for one of several processes that share `attempt`."""
        ...

    def push(self) -> None:
        """Blocks until everything written to `folder` so far is in the store."""
        ...

    def request_stop(self) -> None:
        """Asks the run's workers, on any machine, to save and exit."""
        ...

    def is_stop_requested(self) -> bool: ...

    def clear_stop(self) -> None:
        """Clears the stop request before the next attempt."""
        ...

    def begin_checkpoint(self, step: int) -> str:
        """Starts the checkpoint of `step`; returns the staging name for `add_part` and `commit_parts`."""
        ...

    def add_part(self, part: Path, name: str, rank: int) -> None: ...

    def commit_parts(self, name: str, step: int, *, num_parts: int) -> None: ...

    def cache_part(self, part: Path, name: str) -> None:
        """Hands over this rank's committed `part`, which may serve as a local cache for reading it back."""
        ...

    def commit(self, source: Path, step: int) -> None:
        """Atomically commits the finished folder `source` as the checkpoint of `step`."""
        ...

    def find_latest_valid(self, log: Callable[[str], None]) -> Path | None:
        """Cleans up, then returns `lmray.store.runs.checkpoints.find_latest_valid`. Requires the write lock."""
        ...

    def localize(self, folder: Path) -> Path:
        """Makes a subfolder of the run, or one file of the checkpoint being resumed, available on this machine and
        returns its path. Raises ArtifactError if a checkpoint file is corrupt."""
        ...

    def remove_old_checkpoints(self) -> None: ...


class FolderRunStorage:
    """Storage of a run in a folder shared by all machines."""

    is_shared = True

    def __init__(self, folder: Path):
        self.folder = folder
        self.location = str(folder)

    def pull(self) -> None:
        return

    def exists(self) -> bool:
        return self.folder.is_dir()

    def sibling(self, name: str) -> RunStorage:
        return FolderRunStorage(self.folder.with_name(name))

    def rename(self, name: str) -> None:
        os.replace(self.folder, self.folder.with_name(name))
        fsync(self.folder.parent)

    def write_lock(self, *, lock_name: str = ".lock", wait_s: float = 0) -> AbstractContextManager[None]:
        return write_lock(self.folder, lock_name=lock_name, wait_s=wait_s)

    def syncing_up(
        self, retry: Retry, *, attempt: str | None = None, weights: bool = True
    ) -> AbstractContextManager[None]:
        return nullcontext()

    def syncing_down(self) -> AbstractContextManager[None]:
        return nullcontext()

    def refresh(self) -> None:
        return

    def join_attempt(self, attempt: str) -> None:
        return

    def push(self) -> None:
        return

    def request_stop(self) -> None:
        (self.folder / STOP_FILE).touch()

    def is_stop_requested(self) -> bool:
        return (self.folder / STOP_FILE).exists()

    def clear_stop(self) -> None:
        (self.folder / STOP_FILE).unlink(missing_ok=True)

    def begin_checkpoint(self, step: int) -> str:
        return checkpoints.make_staging_path(self.folder, step).name

    def add_part(self, part: Path, name: str, rank: int) -> None:
        checkpoints.add_part(part, self.folder / name, rank)

    def commit_parts(self, name: str, step: int, *, num_parts: int) -> None:
        checkpoints.commit_parts(self.folder / name, self.folder, step, num_parts=num_parts)

    def cache_part(self, part: Path, name: str) -> None:
        return

    def commit(self, source: Path, step: int) -> None:
        checkpoints.commit(source, self.folder, step)

    def find_latest_valid(self, log: Callable[[str], None]) -> Path | None:
        checkpoints.clean_up(self.folder)
        return checkpoints.find_latest_valid(self.folder, log)

    def localize(self, folder: Path) -> Path:
        return folder

    def remove_old_checkpoints(self) -> None:
        checkpoints.remove_old(self.folder)


def make_run_storage(store: Store, prefix: str) -> RunStorage:
    """Storage of the run at `prefix` of `store`, which must not retry by itself."""
    if isinstance(store, FileStore):
        return FolderRunStorage(store.root / prefix)
    return BucketRunStorage(cast("Bucket", store), prefix)


def open_run_storage(job: NamedJob, prefix: str | None = None) -> RunStorage:
    """Storage of the run of `job`; see `run_folder`. `prefix` overrides its place in the store, as for sweep trials."""
    return make_run_storage(open_store(job.storage, retry=None), prefix or f"runs/{job.name}")


def pull_run_folder(job: NamedJob) -> Path:
    """Pulls the run of `job` from the store and returns its local folder."""
    storage = open_run_storage(job)
    storage.pull()
    return storage.folder


def pull_named_run(name: str, location: str | None = None) -> RunStorage | None:
    """Pulls the run `name` from the store at `location` and returns its storage, or None if it does not exist."""
    storage = make_run_storage(open_store(location, retry=None), f"runs/{name}")
    if not storage.exists():
        return None
    storage.pull()
    return storage
