"""Archiving an earlier run, so that a job can restart from scratch under the same name."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from lmray.runs.storage import FolderHome, Home

HINT = "`--restart` archives the earlier run and starts from scratch; or give the job another `name`"


@contextmanager
def set_aside(runs: Sequence[Path | Home]) -> Iterator[dict[Path, Path]]:
    """Renames each existing run to `NAME.1`, or the first free number, and yields `{old folder: new folder}`. Moves it
    back if the block fails before recreating it. Raises CapacityError if a run is in use."""
    moved: list[tuple[Home, Home]] = []
    storages = [FolderHome(run) if isinstance(run, Path) else run for run in runs]
    try:
        for storage in storages:
            if storage.exists():
                with storage.only_writer():
                    moved.append((storage, _archive(storage)))
        yield {storage.folder: archived.folder for storage, archived in moved}
    except BaseException:
        for storage, archived in moved:
            if not storage.exists():
                archived.move(storage.folder.name)
        raise


def _archive(storage: Home) -> Home:
    name = storage.folder.name
    archived = next(candidate for number in count(1) if not (candidate := storage.beside(f"{name}.{number}")).exists())
    storage.move(archived.folder.name)
    return archived
