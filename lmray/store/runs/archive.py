"""Archiving an earlier run, so that a job can restart from scratch under the same name."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from lmray.common.folders import make_folder
from lmray.errors import RunConflictError
from lmray.store.run_folder import RunFolder
from lmray.store.runs.mirror import OWNER, PROGRESS
from lmray.store.runs.storage import FolderRunStorage, RunStorage
from lmray.store.runs.written import open_local_files
from lmray.store.storage.files import STOP_FILE, make_temporary_path, move_folder, remove_tree

RESTART_HINT = "`--restart` archives the earlier run and starts from scratch; or give the job another `name`"


def is_run_conflict(error: BaseException) -> bool:
    """Whether `error` refuses a job because of the stored run of its name, so that a new run would do."""
    return isinstance(error, RunConflictError)


@contextmanager
def archive_runs(
    runs: Sequence[Path | RunStorage], *, on_undone: Callable[[], None] = lambda: None
) -> Iterator[dict[Path, Path]]:
    """Renames each existing run to `NAME.1`, or the first free number, and yields `{old folder: new folder}`. Moves it
    back if the block fails before recreating it, and calls `on_undone` if all are moved back. Raises CapacityError if a
    run is in use."""
    moved: list[tuple[RunStorage, RunStorage]] = []
    storages = [FolderRunStorage(run) if isinstance(run, Path) else run for run in runs]
    try:
        for storage in storages:
            if storage.exists():
                with storage.write_lock():
                    moved.append((storage, _archive(storage)))
        yield {storage.folder: archived.folder for storage, archived in moved}
    except BaseException:
        untouched = [(storage, archived) for storage, archived in moved if not storage.exists()]
        for storage, archived in untouched:
            archived.rename(storage.folder.name)
        if moved and len(untouched) == len(moved):
            on_undone()
        raise


def archive_files(storage: RunStorage) -> Path:
    """Moves a finished run's files to `NAME.1`, or the first free number, and returns that folder. Edited files move
    too, and the files that the user has added stay.

    The folder is not renamed, because the caller holds locks and open files there.
    """
    run = storage.folder
    files = open_local_files(run)
    paths = [path for path in files.list_own() + files.list_edited() if not path.startswith(".") and path != STOP_FILE]

    archive = find_free_archive(storage)
    staging = make_temporary_path(archive.folder)
    try:
        for path in paths:
            make_folder((staging / path).parent)
            shutil.copy2(run / path, staging / path, follow_symlinks=False)
        move_folder(staging, archive.folder)  # it replaces what a removed archive has left in a bucket's mirror
    finally:
        remove_tree(staging)
    archive.push()

    # The caller replaces the files that stay. Until the result is gone, another attempt would archive them again.
    for path in sorted(paths, key=lambda path: path != RunFolder.RESULT):
        if path not in (RunFolder.JOB, OWNER, PROGRESS):
            (run / path).unlink(missing_ok=True)
    return archive.folder


def find_free_archive(storage: RunStorage) -> RunStorage:
    """Returns the storage of `NAME.1`, or of the first number that no archive of the run has."""
    candidates = (storage.sibling(f"{storage.folder.name}.{number}") for number in count(1))
    # The user's files may have stayed in the mirror of an archive that has left its bucket.
    return next(one for one in candidates if not one.exists() and not open_local_files(one.folder).kept)


def _archive(storage: RunStorage) -> RunStorage:
    archived = find_free_archive(storage)
    storage.rename(archived.folder.name)
    return archived
