"""Copies files of a run out of the store. A job file comes with the data and plug-ins that were uploaded with it."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, did_you_mean
from lmray.launcher.job_files import MAX_CONCURRENT_COPIES, find_inputs
from lmray.launcher.records import list_record_keys, read_records
from lmray.launcher.state import JobRecord
from lmray.store.metrics.progress_state import ProgressCallback
from lmray.store.run_folder import RunFolder
from lmray.store.runs.event_segments import get_file_name, read_event_log
from lmray.store.runs.layout import UPLOAD_FOLDER
from lmray.store.runs.listing import RUNS_FOLDER, find_run
from lmray.store.storage.files import sha256_file, write_atomic
from lmray.store.storage.parcel import join_inside
from lmray.store.storage.store import Store

JOB_FILES = ("best.yaml", RunFolder.JOB)
CLOCK_SKEW_S = 60.0
MAX_LISTED = 40
logger = get_logger(__name__)


@dataclass(frozen=True)
class StoredFile:
    """A file to copy."""

    key: str
    num_bytes: int
    sha256: str | None = None
    """The file's digest, which is known only for an uploaded input."""


def list_run_files(store: Store, run: str) -> dict[str, StoredFile]:
    """The files of `run` by their paths in its folder. Raises ArtifactError if there is no such run."""
    prefix = f"{RUNS_FOLDER}/{find_run(store, run).name}"
    sizes: dict[str, int] = {}
    for segment, num_bytes in store.sizes(prefix).items():
        key = get_file_name(segment)
        sizes[key] = sizes.get(key, 0) + num_bytes
    files = {key.removeprefix(f"{prefix}/"): StoredFile(key, sizes[key]) for key in sorted(sizes)}
    return {path: file for path, file in files.items() if "/." not in f"/{path}"}  # a hidden folder is unfinished


def select_files(run: str, files: Mapping[str, StoredFile], patterns: Sequence[str]) -> dict[str, StoredFile]:
    """Returns the files of a run that `patterns` select.

    Args:
        run: The run's name, for the error message.
        files: All files of the run, by path.
        patterns: Files, folders or globs. Without patterns, the files at the top of the run's folder are selected.

    Raises:
        ArtifactError: A pattern matches no file.
    """
    if not patterns:
        return {path: file for path, file in files.items() if "/" not in path}

    selected = {}
    for pattern in map(posixpath.normpath, patterns):
        paths = [path for path in files if pattern == "." or f"{path}/".startswith(f"{pattern}/")]
        paths = paths or [path for path in files if fnmatchcase(path, pattern) or fnmatchcase(path, f"{pattern}/*")]
        if not paths:
            entries = list_entries(files, posixpath.dirname(pattern)) or list_entries(files)
            allowed = ", ".join(entries[:MAX_LISTED]) + (", ..." if len(entries) > MAX_LISTED else "")
            hint = did_you_mean(pattern, entries)
            raise ArtifactError(f"run `{run}`", f"has no file `{pattern}`", allowed=allowed, hint=hint)
        selected |= {path: files[path] for path in paths}
    return selected


def list_entries(files: Mapping[str, StoredFile], folder: str = "") -> list[str]:
    """Returns the paths of the files and subfolders directly in `folder`. A subfolder's path ends with a slash."""
    start = f"{folder}/" if folder else ""
    entries = set()
    for path in files:
        if path.startswith(start):
            name, slash, _ = path.removeprefix(start).partition("/")
            entries.add(start + name + slash)
    return sorted(entries)


def find_job_inputs(store: Store, run: str, files: Mapping[str, StoredFile], job_file: str) -> dict[str, StoredFile]:
    """Returns the uploaded data and plug-ins that must lie beside `job_file` for the job to run again. `job_file` is a
    path among the run's `files`. Logs a warning for data that is gone."""
    key = files[job_file].key
    inputs = {}
    if (writer := _find_writer(store, run, key)) is not None:
        for place, input_key in find_inputs(store, writer).items():
            if (stamp := store.stamp(input_key)) is None:
                logger.warning(f"the store has lost `{place}`, which was uploaded with the job")
            else:
                inputs[place] = StoredFile(input_key, int(stamp[-1]), sha256=posixpath.basename(input_key))

    text = (store.get(key) or b"").decode(errors="replace")
    for folder in sorted(set(re.findall(rf"(?<![\w/]){UPLOAD_FOLDER}/", text))):
        inputs = {path: file for path, file in files.items() if path.startswith(folder)} | inputs
        if not any(place.startswith(folder) for place in inputs):
            logger.warning(f"the uploaded data `{folder}` was not found in the store; name your own in {job_file}")
    return inputs


def _find_writer(store: Store, run: str, key: str) -> JobRecord | None:
    """Returns the job that ran when the run's file `key` was written, or None if the file or the job's record is gone.

    Another job of the same name may have had other data.
    """
    stamp = store.stamp(key)
    if stamp is None:
        return None

    written_at = int(stamp[0]) / 1e9
    for record in reversed(read_records(store, list_record_keys(store))):
        is_of_run = record.name == run or (record.kind == "pipeline" and run.startswith(f"{record.name}."))
        had_ended = record.has_ended and record.updated_at + CLOCK_SKEW_S < written_at
        if is_of_run and record.created_at <= written_at and not had_ended:
            return record
    return None


def copy_files(store: Store, files: Mapping[str, StoredFile], folder: Path, progress: ProgressCallback) -> None:
    """Writes `files` into the empty `folder`. Raises ArtifactError if a file has vanished or is damaged."""

    def copy(name: str, file: StoredFile) -> None:
        path = join_inside(folder, name)
        where = f"{store.location}/{file.key}"
        if posixpath.basename(file.key) == RunFolder.EVENTS:
            write_atomic(path, read_event_log(store, posixpath.dirname(file.key)))
        elif not store.fetch(file.key, path):
            raise ArtifactError(where, "was removed during the download", hint="run the command again")
        if file.sha256 is not None and sha256_file(path) != file.sha256:
            raise ArtifactError(where, f"is damaged; it held `{name}`", hint="remove it to download the other files")

    with ThreadPoolExecutor(MAX_CONCURRENT_COPIES) as pool:
        for done, _ in enumerate(pool.map(copy, files.keys(), files.values()), 1):
            progress("reading files", done, len(files))
