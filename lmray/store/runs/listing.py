"""Listing, summarizing and removing the runs of a store."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import yaml

from lmray.errors import ArtifactError, did_you_mean
from lmray.store.run_folder import RunFolder
from lmray.store.runs.event_segments import read_event_log, select_segments
from lmray.store.runs.layout import REMOVAL_MARK, TOMBSTONE, is_for_editing, list_foreign_files
from lmray.store.runs.lease import TTL_S, is_claimed
from lmray.store.runs.owner import OWNER_FILE, decode_owner
from lmray.store.runs.storage import make_run_storage
from lmray.store.runs.written import list_copies, warn_of_kept
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import WRITER_LOCK, is_locked
from lmray.store.storage.store import MAX_CONCURRENT_READS, KeyListing, Store, read_all

RUNS_FOLDER = "runs"
LOCKS = (".lock", WRITER_LOCK)
"""Locks held by a run's driver and by its writing worker."""
SUMMARY_FILES = (RunFolder.JOB, RunFolder.RESULT, RunFolder.DIVERGED)
_Stamp = tuple[int | str, ...]
_YAML_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


@dataclass(frozen=True)
class RunSummary:
    """Summary of one run."""

    name: str
    kind: str
    """The job's kind, like `train`; empty if no job is stored yet."""
    state: str
    """`running`, `succeeded`, `stopped`, `failed`, `unfinished` if it can be resumed, or `removing`."""
    step: int | None
    loss: float | None
    num_bytes: int
    time: float
    """Time of its last write, in seconds since the epoch."""
    artifact: str | None = None
    """`NAME@VERSION` of the artifact that it registered."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    owner: str | None = None
    """The actor who started it, as in the audit log; None if that was not recorded."""


def list_runs(store: Store, names: Sequence[str] | None = None) -> list[RunSummary]:
    """Summaries of all runs, or of `names`, ordered by their last write."""
    if names is None:
        return list_newest_runs(store, limit=None)[0]
    folder = RUNS_FOLDER if len(names) != 1 else f"{RUNS_FOLDER}/{names[0]}"
    stamps = _list_stamps_by_run(store.snapshot(folder), folder)
    return _summarize_all(store, {name: stamps.get(name, {}) for name in names})


def list_newest_runs(store: Store, *, limit: int | None) -> tuple[list[RunSummary], int]:
    """Returns the summaries of the `limit` runs that were written last, in that order, and the number of older runs.
    No file of an older run is read."""
    listing = store.snapshot(RUNS_FOLDER)  # a bucket's listing has every size and time, which saves requests
    stamps = _list_stamps_by_run(listing, RUNS_FOLDER)
    names = [name for name in listing.folders(RUNS_FOLDER) if not name.startswith(".")]
    names = [name for name in names if not _is_foreign(stamps.get(name, {}))]
    names.sort(key=lambda name: _get_last_write(name, stamps.get(name, {})))

    num_older = 0 if limit is None else max(len(names) - limit, 0)
    return _summarize_all(store, {name: stamps.get(name, {}) for name in names[num_older:]}), num_older


def _list_stamps_by_run(listing: KeyListing, folder: str) -> dict[str, dict[str, _Stamp]]:
    stamps = defaultdict[str, dict[str, _Stamp]](dict)
    for key in listing.list(folder):
        if stamp := listing.stamp(key):
            stamps[key.split("/")[1]][key] = stamp
    return stamps


def _get_last_write(name: str, stamps: Mapping[str, _Stamp]) -> float:
    log = f"{RUNS_FOLDER}/{name}/{RunFolder.EVENTS}"
    written_last = [*_keys(name, RunFolder.RESULT, RunFolder.JOB), *select_segments(log, stamps)[-1:]]
    return max((int(stamps[key][0]) / 1e9 for key in written_last if key in stamps), default=0.0)


def _summarize_all(store: Store, stamps: Mapping[str, Mapping[str, _Stamp]]) -> list[RunSummary]:
    """Summarizes the runs in `stamps`, which has the stamp of each of their files. The last written comes last."""

    def read(name: str) -> RunSummary:
        keys = [key for key in _keys(name, *SUMMARY_FILES, OWNER_FILE) if key in stamps[name]]
        documents = {key: content for key in keys if (content := store.get(key)) is not None}
        result, log = _keys(name, RunFolder.RESULT, RunFolder.EVENTS)
        if result not in documents and log in stamps[name]:
            documents[log] = read_event_log(store, f"{RUNS_FOLDER}/{name}")
        return _summarize(store, name, stamps[name], documents)

    with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
        return sorted(pool.map(read, stamps), key=lambda run: run.time)


def _is_foreign(keys: Collection[str]) -> bool:
    """Whether a folder holds only a user's files, as it may after its run was removed."""
    paths = [key.split("/", 2)[2] for key in keys]
    if not paths or REMOVAL_MARK in paths:
        return False
    given_up = tuple(path.removesuffix(TOMBSTONE) for path in paths if path.endswith(TOMBSTONE))
    return all(path.startswith(given_up) or is_for_editing(path) or list_foreign_files([path]) for path in paths)


def find_run(store: Store, name: str) -> RunSummary:
    """The summary of run `name`. Raises ArtifactError, listing the existing runs, if there is none."""
    if is_run_name(name) and store.scan(f"{RUNS_FOLDER}/{name}").stamps:
        return list_runs(store, [name])[0]

    names = list_run_names(store)
    if name not in names:
        allowed = ", ".join(names) or "the store has no runs yet"
        problem = f"no such run in {store.location}"
        raise ArtifactError(f"run `{name}`", problem, allowed=allowed, hint=did_you_mean(name, names))
    return list_runs(store, [name])[0]


def is_run_name(text: str) -> bool:
    """Whether `text` could name a run: it is no path, and nothing hidden."""
    return text.isprintable() and 0 < len(text.encode()) <= 255 and "/" not in text and not text.startswith(".")


def list_run_names(store: Store) -> list[str]:
    """Sorted names of all runs."""
    return [name for name in store.folders(RUNS_FOLDER) if not name.startswith(".")]


def remove_run(store: Store, name: str) -> None:
    """Like `remove_run_files`, for all of a team's run. Raises CapacityError if the run is in use."""
    storage = make_run_storage(store, f"{RUNS_FOLDER}/{name}")
    with ExitStack() as locks:
        for lock in LOCKS:
            locks.enter_context(storage.write_lock(lock_name=lock))
        remove_run_files(store, name)


def remove_run_files(store: Store, name: str, *, keep: tuple[str, ...] = ()) -> None:
    """Removes what lmray wrote in a team's ended run, also from its mirror, but for the paths that begin with one of
    `keep`. Sheets have the team's rows, so a run without a list loses those that are no newer than its result too."""
    prefix = f"{RUNS_FOLDER}/{name}"
    kept = set[str]()
    for files in list_copies(store, prefix):
        files.claim_unlisted_sheets()
        files.remove(spared=[path for path in files.stamps if path.startswith(keep)])
        kept.update(files.kept)
    if kept:
        warn_of_kept(f"run `{name}`", sorted(kept))


def _keys(name: str, *files: str) -> list[str]:
    return [f"{RUNS_FOLDER}/{name}/{file}" for file in files]


def _summarize(store: Store, name: str, stamps: Mapping[str, _Stamp], documents: Mapping[str, bytes]) -> RunSummary:
    job, result, diverged = (parse_file(key, documents.get(key, b"")) for key in _keys(name, *SUMMARY_FILES))
    log = f"{RUNS_FOLDER}/{name}/{RunFolder.EVENTS}"
    event = parse_last_event(documents.get(log, b""))
    metrics = result.get("metrics") or {key: value for key, value in event.items() if "." in key}
    if f"{RUNS_FOLDER}/{name}/{REMOVAL_MARK}" in stamps:
        state = "removing"
    elif result.get("status"):
        state = result["status"]
    elif is_running(store, name):
        state = "running"
    else:
        state = "failed" if diverged else "unfinished"
    step = metrics.get("train.steps", event.get("step"))
    return RunSummary(
        name=name,
        kind=job.get("kind", ""),
        state=state,
        step=None if step is None else int(step),
        loss=metrics.get("train.loss"),
        num_bytes=sum(int(stamp[-1]) for stamp in stamps.values()),
        time=_get_last_write(name, stamps),
        artifact=result.get("artifact"),
        metrics=metrics,
        owner=decode_owner(documents.get(f"{RUNS_FOLDER}/{name}/{OWNER_FILE}", b"")),
    )


def parse_file(key: str, document: bytes) -> dict[str, Any]:
    """Parses a run's file; empty if it is missing or corrupt, so that the other files still give a summary."""
    try:
        parsed = yaml.load(document, _YAML_LOADER) if key.endswith(".yaml") else json.loads(document or b"{}")
    except (yaml.YAMLError, ValueError):
        return {}
    return parsed if isinstance(parsed, dict) else {}


def parse_last_event(log: bytes) -> dict[str, Any]:
    """The last complete event; a kill may have truncated the final line."""
    for line in reversed(log.rsplit(b"\n", 8)[-8:]):
        try:
            return dict(json.loads(line))
        except (ValueError, TypeError):
            continue
    return {}


def is_running(store: Store, name: str) -> bool:
    """True if a process holds one of the run's locks: a file lock in a folder, a live lease in a bucket."""
    if isinstance(store, FileStore):
        return any(is_locked(store.root / RUNS_FOLDER / name / lock) for lock in LOCKS)
    leases = read_all(store, _keys(name, *LOCKS))
    stamps = [store.stamp(key) for key, content in leases.items() if is_claimed(content)]
    return any(stamp is not None and time.time() - int(stamp[0]) / 1e9 < TTL_S for stamp in stamps)
