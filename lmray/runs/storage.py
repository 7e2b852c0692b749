"""Run storage: a folder shared by all machines, or a bucket with a local mirror on each.

Contexts and launchers use `RunStorage` and do not know the difference. For a shared folder most methods are no-ops.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Protocol, cast

from lmray.runs import checkpoints
from lmray.runs.bucket_storage import BucketHome
from lmray.runs.mirror import Bucket
from lmray.storage.file_store import FileStore
from lmray.storage.files import STOP, fsync, only_writer
from lmray.storage.retry import Patience
from lmray.storage.store import HasRuns, Store, open_store


class Home(Protocol):
    """Storage of one run: its files, write lock, stop request and checkpoints."""

    folder: Path
    """The run folder on this machine."""
    place: str
    """Path or URL for messages, the same on all machines."""
    is_shared: bool
    """True if all machines see `folder` itself."""

    def bring(self) -> None:
        """Syncs `folder` from the store, except for checkpoints. Call it before reading the folder."""
        ...

    def exists(self) -> bool:
        """True if the run has any files."""
        ...

    def beside(self, name: str) -> Home:
        """Storage of the run `name` in the same parent folder."""
        ...

    def move(self, name: str) -> None:
        """Renames the run to the unused `name`. Requires the write lock."""
        ...

    def only_writer(self, *, lock_name: str = ".lock", wait_s: float = 0) -> AbstractContextManager[None]:
        """Like `lmray.storage.files.write_lock`, across all machines."""
        ...

    def kept(self, patience: Patience, *, attempt: str | None = None) -> AbstractContextManager[None]:
        """Uploads files written to `folder` in the background, and all remaining ones on exit. `attempt` is shared by
        all processes that work on the run together."""
        ...

    def followed(self) -> AbstractContextManager[None]:
        """Keeps `folder` up to date with other machines' writes, with a delay of a few seconds."""
        ...

    def look(self) -> None:
        """Pulls remote changes once and keeps local ones. Does nothing if the store is unavailable."""
        ...

    def take_up(self, attempt: str) -> None:
        """Like `pull`, for one of several processes that share `attempt`."""
        ...

    def send(self) -> None:
        """Blocks until everything written to `folder` so far is in the store."""
        ...

    def ask_to_stop(self) -> None:
        """Asks the run's workers, on any machine, to save and exit."""
        ...

    def is_asked_to_stop(self) -> bool: ...

    def forget_stop(self) -> None:
        """Clears the stop request before the next attempt."""
        ...

    def begin(self, step: int) -> str:
        """Starts the checkpoint of `step`; returns the staging name for `add_part` and `commit_parts`."""
        ...

    def add_part(self, part: Path, name: str, rank: int) -> None: ...

    def commit_parts(self, name: str, step: int, *, num_parts: int) -> None: ...

    def adopt(self, part: Path, name: str) -> None:
        """Hands over this rank's committed `part`, which may serve as a local cache for reading it back."""
        ...

    def commit(self, source: Path, step: int) -> None:
        """Atomically commits the finished folder `source` as the checkpoint of `step`."""
        ...

    def newest_good(self, say: Callable[[str], None]) -> Path | None:
        """Cleans up, then returns `lmray.runs.checkpoints.find_latest_valid`. Requires the write lock."""
        ...

    def here(self, folder: Path) -> Path:
        """Makes a subfolder of the run, or one file of the checkpoint being resumed, available on this machine and
        returns its path. Raises ArtifactError if a checkpoint file is corrupt."""
        ...

    def remove_old(self) -> None: ...


class FolderHome:
    """Storage of a run in a folder shared by all machines."""

    is_shared = True

    def __init__(self, folder: Path):
        self.folder, self.place = folder, str(folder)

    def bring(self) -> None:
        return

    def exists(self) -> bool:
        return self.folder.is_dir()

    def beside(self, name: str) -> Home:
        return FolderHome(self.folder.with_name(name))

    def move(self, name: str) -> None:
        os.replace(self.folder, self.folder.with_name(name))
        fsync(self.folder.parent)

    def only_writer(self, *, lock_name: str = ".lock", wait_s: float = 0) -> AbstractContextManager[None]:
        return only_writer(self.folder, lock_name=lock_name, wait_s=wait_s)

    def kept(self, patience: Patience, *, attempt: str | None = None) -> AbstractContextManager[None]:
        return nullcontext()

    def followed(self) -> AbstractContextManager[None]:
        return nullcontext()

    def look(self) -> None:
        return

    def take_up(self, attempt: str) -> None:
        return

    def send(self) -> None:
        return

    def ask_to_stop(self) -> None:
        (self.folder / STOP).touch()

    def is_asked_to_stop(self) -> bool:
        return (self.folder / STOP).exists()

    def forget_stop(self) -> None:
        (self.folder / STOP).unlink(missing_ok=True)

    def begin(self, step: int) -> str:
        return checkpoints.staging_for(self.folder, step).name

    def add_part(self, part: Path, name: str, rank: int) -> None:
        checkpoints.add_part(part, self.folder / name, rank)

    def commit_parts(self, name: str, step: int, *, num_parts: int) -> None:
        checkpoints.commit_parts(self.folder / name, self.folder, step, num_parts=num_parts)

    def adopt(self, part: Path, name: str) -> None:
        return

    def commit(self, source: Path, step: int) -> None:
        checkpoints.commit(source, self.folder, step)

    def newest_good(self, say: Callable[[str], None]) -> Path | None:
        checkpoints.tidy(self.folder)
        return checkpoints.newest_good(self.folder, say)

    def here(self, folder: Path) -> Path:
        return folder

    def remove_old(self) -> None:
        checkpoints.remove_old(self.folder)


def home_of(store: Store, prefix: str) -> Home:
    """Storage of the run at `prefix` of `store`, which must not retry by itself."""
    if isinstance(store, FileStore):
        return FolderHome(store.root / prefix)
    return BucketHome(cast("Bucket", store), prefix)


def run_home(job: HasRuns, place: str | None = None) -> Home:
    """Storage of the run of `job`; see `run_folder`. `prefix` overrides its place in the store, as for sweep trials."""
    return home_of(open_store(job.storage, patience=None), place or f"runs/{job.name}")


def brought(job: HasRuns) -> Path:
    """Pulls the run of `job` from the store and returns its local folder."""
    storage = run_home(job)
    storage.bring()
    return storage.folder


def named_run(name: str, place: str | None = None) -> Home | None:
    """Pulls the run `name` from the store at `location` and returns its storage, or None if it does not exist."""
    storage = home_of(open_store(place, patience=None), f"runs/{name}")
    if not storage.exists():
        return None
    storage.bring()
    return storage
