"""Removes a run, and leaves the files that its user has put into its folder."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import cast

from lmray.store.run_folder import RunFolder
from lmray.store.runs.layout import list_foreign_files
from lmray.store.runs.listing import LOCKS, RUNS_FOLDER, remove_run
from lmray.store.runs.mirror import Bucket
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import Store


def list_kept_files(store: Store, name: str) -> list[str]:
    """Returns the paths of the user's own files in the run `name`, which a removal keeps.

    They may be in the store, or in this machine's mirror of a bucket.
    """
    return list_foreign_files(_list_files(store, f"{RUNS_FOLDER}/{name}"))


def remove_own_files(store: Store, name: str) -> None:
    """Removes the files that lmray wrote in the run `name`. Raises CapacityError if the run is in use."""
    if not list_kept_files(store, name):
        remove_run(store, name)
        return

    prefix = f"{RUNS_FOLDER}/{name}"
    storage = make_run_storage(store, prefix)
    with ExitStack() as locks:
        for lock in LOCKS:
            locks.enter_context(storage.write_lock(lock_name=lock))
        paths = _list_files(store, prefix)
        own = sorted(paths.difference(list_foreign_files(paths)), key=_rank_for_removal)

        store.remove(*(f"{prefix}/{path}" for path in own))
        for path in own:
            (storage.folder / path).unlink(missing_ok=True)  # the copy in this machine's mirror of a bucket
        for folder in sorted({parent for path in own for parent in Path(path).parents}, reverse=True):
            with suppress(OSError):  # the folder holds a file that stays
                (storage.folder / folder).rmdir()


def _rank_for_removal(path: str) -> int:
    """Returns a sort key for the order in which a run's files are removed. An interrupted removal must leave a run that
    does not look finished, and that can be removed again."""
    if path == RunFolder.RESULT:
        return 0
    if path in LOCKS:
        return 3
    return 2 if path == RunFolder.JOB or path.startswith(("steps/", "sites/")) else 1


def _list_files(store: Store, prefix: str) -> set[str]:
    """Returns the relative paths of all files below `prefix`.

    Unlike a store's listing, this includes hidden files and links.
    """
    folder = store.root / prefix
    paths = set[str]()
    if folder.is_dir() and not folder.is_symlink():  # if the folder is a link, only the link is removed
        paths.update(path.relative_to(folder).as_posix() for path in _walk(folder))
    if not isinstance(store, FileStore):
        paths.update(key.removeprefix(f"{prefix}/") for key in cast("Bucket", store).list_all(prefix))
    return paths


def _walk(folder: Path) -> Iterator[Path]:
    """Yields every file below `folder`. Unlike `Path.rglob`, this raises an error for an unreadable folder."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                yield from _walk(Path(entry))
            else:
                yield Path(entry)
