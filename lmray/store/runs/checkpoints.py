"""Checkpoint folders of a run: committed by rename, verified on resume, cleaned up after a kill.

The run folder is the only source of truth: a folder `checkpoint-STEP` that matches its manifest is committed, whichever
process was killed since. One that does not is renamed to `rejected-checkpoint-STEP` until the run passes that step.
"""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from lmray.common.folders import make_folder
from lmray.common.heartbeat import HEARTBEAT
from lmray.errors import ArtifactError, CheckpointError
from lmray.store.runs.layout import CHECKPOINT
from lmray.store.runs.written import RunFiles, clear_subfolder, remove_subfolder
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import (
    MANIFEST,
    TEMPORARY_NAME,
    TRASH_SUFFIX,
    fsync,
    make_temporary_path,
    remove_folder,
    remove_tree,
    replace_folder,
    to_json,
    verify_manifest,
    write_atomic,
)

MAX_CHECKPOINTS = 2
"""Older committed checkpoints of a run are removed."""
REJECTED_PREFIX = "rejected-"


def checkpoint_name(step: int) -> str:
    """Folder name of the checkpoint after `step` optimizer steps; sorts by step."""
    return f"checkpoint-{step:08d}"


def list_committed(folder: Path) -> list[Path]:
    """Checkpoint folders that have a manifest, oldest first."""
    return [path for path in _list_folders(folder) if (path / MANIFEST).is_file()]


def _list_folders(folder: Path) -> list[Path]:
    """All checkpoint folders, oldest first. Each was complete once: checkpoints are written under a temporary name."""
    return sorted(path for path in folder.glob("checkpoint-*") if is_checkpoint_name(path.name))


def is_checkpoint_name(name: str) -> bool:
    """False for a user's copy, such as `checkpoint-00000100-best`."""
    return re.fullmatch(CHECKPOINT, name) is not None


def commit(source: Path, folder: Path, step: int) -> None:
    """Atomically commits the finished folder `source` as the checkpoint of `step` in the run `folder`. Raises OSError
    on failure, also if `folder` is gone: recreating it could write below an unmounted mount point."""
    if not folder.is_dir():
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), str(folder))
    clear_subfolder(folder / checkpoint_name(step))
    replace_folder(source, folder / checkpoint_name(step))


def make_staging_path(folder: Path, step: int) -> Path:
    """Staging folder for the ranks' parts of the checkpoint of `step`; `clean_up` removes leftovers."""
    return make_temporary_path(folder / checkpoint_name(step))


def add_part(part: Path, staging: Path, rank: int) -> None:
    """Copies the finished folder `part` of `rank` into `staging`, with its manifest under a per-rank name. Idempotent.
    Raises OSError on failure, also if the run folder is gone."""
    staging.mkdir(exist_ok=True)
    for source in sorted(path for path in part.rglob("*") if path.is_file()):
        name = source.relative_to(part)
        target = staging / (part_manifest_name(rank) if name == Path(MANIFEST) else name)
        make_folder(target.parent)
        HEARTBEAT.beat(f"copying {name}")
        shutil.copyfile(source, target)
        fsync(target)


def commit_parts(staging: Path, folder: Path, step: int, *, num_parts: int) -> None:
    """Commits `staging`, which holds `num_parts` parts, as the checkpoint of `step`; safe to retry. Raises OSError on
    failure, also if parts are not visible yet."""
    target = folder / checkpoint_name(step)
    if not staging.exists() and (target / MANIFEST).is_file():  # only the final fsync failed
        fsync(folder)
        return
    parts = [staging / part_manifest_name(rank) for rank in range(num_parts)]
    if not (staging / MANIFEST).is_file():
        write_atomic(staging / MANIFEST, merge_manifests([path.read_bytes() for path in parts]))
    for path in parts:
        path.unlink(missing_ok=True)
    for path in (staging, *(path for path in staging.rglob("*") if path.is_dir())):
        fsync(path)
    if target.exists():
        _make_room(target)
    os.replace(staging, target)
    fsync(folder)


def part_manifest_name(rank: int) -> str:
    return f"part-{rank:05d}.json"


def is_part_manifest(file: str) -> bool:
    return re.fullmatch(r"part-\d+\.json", file) is not None


def merge_manifests(parts: Sequence[bytes]) -> bytes:
    if len(parts) == 1:
        return parts[0]
    manifests = [json.loads(manifest) for manifest in parts]
    files = [item for manifest in manifests for item in manifest["files"].items()]
    assert len(dict(files)) == len(files), "two ranks wrote a file of the same name"
    return to_json({**manifests[0], "files": dict(sorted(files))}).encode()


def find_latest_valid(folder: Path, log: Callable[[str], None]) -> Path | None:
    """The latest checkpoint that matches its manifest, or None if none was ever committed. Newer invalid ones are
    rejected and logged. If all are invalid, raises CheckpointError and moves nothing."""

    def verify(name: str) -> None:
        verify_manifest(folder / name)

    latest = select_latest_valid(list_names(folder), verify, partial(reject, folder), log, run=str(folder))
    return None if latest is None else folder / latest


def list_names(folder: Path) -> list[str]:
    """The names of all checkpoints, valid or not, oldest first."""
    return [path.name for path in _list_folders(folder) if not _is_removed(path)]


def _is_removed(path: Path) -> bool:
    """Whether the folder of a checkpoint has only the user's files, which its removal has left."""
    if (path / MANIFEST).is_file():
        return False
    files = RunFiles(FileStore(path.parent.parent), path.parent.name, path.name)
    return bool(files.kept) and not files.list_own()


def reject(folder: Path, name: str) -> None:
    """Renames a corrupt checkpoint to `rejected-NAME`."""
    _make_room(folder / (REJECTED_PREFIX + name))
    os.replace(folder / name, folder / (REJECTED_PREFIX + name))


def select_latest_valid(
    names: Sequence[str],
    check: Callable[[str], object],
    reject: Callable[[str], None],
    log: Callable[[str], None],
    *,
    run: str,
) -> str | None:
    """The last of `names` that passes `check`; see `find_latest_valid`."""
    invalid: list[tuple[str, ArtifactError]] = []
    for name in reversed(names):
        try:
            check(name)
        except ArtifactError as error:
            invalid.append((name, error))
            continue
        for corrupt, error in invalid:
            log(f"warning: {error.where}: {error.found}; rejected {corrupt}, resuming from {name}")
            reject(corrupt)
        return name
    if not invalid:
        return None
    _, error = invalid[0]
    hint = f"restore it, or remove {run} to start from scratch"
    raise CheckpointError(error.where, f"{error.found}; the run has no valid checkpoint", hint=hint)


def clean_up(folder: Path) -> None:
    """Removes what a killed writer left in `folder`: temporary files and old checkpoints. Requires the write lock."""
    remove_temporary_files(folder)
    remove_old(folder)


def remove_temporary_files(folder: Path) -> None:
    """Removes every temporary file and folder below `folder`. Requires the write lock."""
    for path in list(folder.rglob(".*.tmp")):
        if TEMPORARY_NAME.fullmatch(path.name) or path.name.endswith(TRASH_SUFFIX):
            remove_tree(path)


def remove_old(folder: Path) -> None:
    """Removes all but the last MAX_CHECKPOINTS committed checkpoints, and invalid ones that the run has passed."""
    existing = list_committed(folder)
    if not existing:
        return
    for path in _list_folders(folder):
        if path < existing[-1] and path not in existing[-MAX_CHECKPOINTS:]:
            remove_subfolder(path)
    for path in folder.glob(f"{REJECTED_PREFIX}checkpoint-*"):
        if is_checkpoint_name(path.name) and path.name.removeprefix(REJECTED_PREFIX) <= existing[-1].name:
            remove_subfolder(path)


def _make_room(path: Path) -> None:
    """Removes the checkpoint at `path`, which another is about to replace. The user's files in it move aside."""
    clear_subfolder(path)
    remove_folder(path)
