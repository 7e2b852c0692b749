"""Where a run lives: a folder that all its machines see, or a bucket, of which each machine has a copy.

Contexts and adapters ask a `Home`, and know nothing of the difference. For a folder most of it does nothing.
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
    """A run's."""

    folder: Path
    """The run folder on this machine."""
    place: str
    """Its name for people, the same on all machines."""
    is_shared: bool
    """Whether all machines see `folder` itself."""

    def bring(self) -> None:
        """Makes `folder` what the store holds, without checkpoints; to be called before a process reads it."""
        ...

    def exists(self) -> bool:
        """Whether there is anything of it."""
        ...

    def beside(self, name: str) -> Home:
        """Where a run of that name lives, in the same place."""
        ...

    def move(self, name: str) -> None:
        """Gives the run another name, which is free. To be called by its only writer."""
        ...

    def only_writer(self, *, lock_name: str = ".lock", wait_s: float = 0) -> AbstractContextManager[None]:
        """See `lmray.storage.files.only_writer`; over all machines."""
        ...

    def kept(self, patience: Patience, *, attempt: str | None = None) -> AbstractContextManager[None]:
        """What a process writes into `folder` within the block lasts: it is sent beside the work, and all of it has
        been at the block's end. `attempt`: the same for all processes that work on the run together."""
        ...

    def followed(self) -> AbstractContextManager[None]:
        """Within the block `folder` shows what others write, a few seconds late."""
        ...

    def look(self) -> None:
        """Brings what others wrote meanwhile; what is written here stays. Nothing where the store is away."""
        ...

    def take_up(self, attempt: str) -> None:
        """`bring` for one of several processes that work on the run together, which `attempt` names."""
        ...

    def send(self) -> None:
        """Returns once what was written into `folder` so far lasts."""
        ...

    def ask_to_stop(self) -> None:
        """Asks the workers of the run to save and end, wherever they are."""
        ...

    def is_asked_to_stop(self) -> bool: ...

    def forget_stop(self) -> None:
        """Nobody has asked the next attempt to stop."""
        ...

    def begin(self, step: int) -> str:
        """Where the ranks put their parts of the checkpoint of `step`: a name for `add_part` and `commit_parts`."""
        ...

    def add_part(self, part: Path, name: str, rank: int) -> None: ...

    def commit_parts(self, name: str, step: int, *, num_parts: int) -> None: ...

    def adopt(self, part: Path, name: str) -> None:
        """This rank needs its `part` no more, and may have to read it again."""
        ...

    def commit(self, source: Path, step: int) -> None:
        """Makes the sealed folder `source` the checkpoint of `step`, there whole or not at all."""
        ...

    def newest_good(self, say: Callable[[str], None]) -> Path | None:
        """What `lmray.runs.checkpoints.newest_good` gives, after tidying. To be called by the only writer."""
        ...

    def here(self, folder: Path) -> Path:
        """`folder`, which lies in the run folder, once this machine has all of it; or one file of the checkpoint that
        the run resumes from. Raises ArtifactError where a checkpoint's file is damaged."""
        ...

    def remove_old(self) -> None: ...


class FolderHome:
    """A folder that all machines see."""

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
    """Where the run at `prefix` of `store` lives, which does not wait for a bucket itself."""
    if isinstance(store, FileStore):
        return FolderHome(store.root / prefix)
    return BucketHome(cast("Bucket", store), prefix)


def run_home(job: HasRuns, place: str | None = None) -> Home:
    """Where a job of any kind runs; see `run_folder`. `place`: elsewhere in its store, as trials of a sweep do."""
    return home_of(open_store(job.storage, patience=None), place or f"runs/{job.name}")


def brought(job: HasRuns) -> Path:
    """The run folder of `job` on this machine, with what the store holds of it."""
    home = run_home(job)
    home.bring()
    return home.folder


def named_run(name: str, place: str | None = None) -> Home | None:
    """Where the run of that name in the store at `place` lives, brought to this machine; None where there is none."""
    home = home_of(open_store(place, patience=None), f"runs/{name}")
    if not home.exists():
        return None
    home.bring()
    return home
