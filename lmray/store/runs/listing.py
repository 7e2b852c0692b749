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
from lmray.store.storage.store import MAX_CONCURRENT_READS, Store, read_all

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
    wants_all = names is None
    names = list_run_names(store) if names is None else names
    folder = RUNS_FOLDER if len(names) != 1 else f"{RUNS_FOLDER}/{names[0]}"
    listing = store.snapshot(folder)  # a bucket's listing has every size and time, which saves requests for each run
    stamps = {key: stamp for key in listing.list(folder) if (stamp := listing.stamp(key))}
    files = (*SUMMARY_FILES, OWNER_FILE)
    documents = read_all(store, [key for name in names for key in _keys(name, *files) if key in stamps])
    unfinished = [name for name in names if f"{RUNS_FOLDER}/{name}/{RunFolder.RESULT}" not in documents]
    logs = [key for name in unfinished for key in _keys(name, RunFolder.EVENTS) if key in stamps]
    with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
        contents = pool.map(lambda key: read_event_log(store, key.rpartition("/")[0]), logs)
        documents.update(zip(logs, contents, strict=True))

    stamps_by_run = defaultdict[str, dict[str, _Stamp]](dict)
    for key, stamp in stamps.items():
        stamps_by_run[key.split("/")[1]][key] = stamp
    if wants_all:
        names = [name for name in names if not _is_foreign(stamps_by_run[name])]
    return sorted((_summarize(store, name, stamps_by_run[name], documents) for name in names), key=lambda run: run.time)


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
    written_last = [*_keys(name, RunFolder.RESULT, RunFolder.JOB), *select_segments(log, stamps)[-1:]]
    return RunSummary(
        name=name,
        kind=job.get("kind", ""),
        state=state,
        step=None if step is None else int(step),
        loss=metrics.get("train.loss"),
        num_bytes=sum(int(stamp[-1]) for stamp in stamps.values()),
        time=max((int(stamps[key][0]) / 1e9 for key in written_last if key in stamps), default=0.0),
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
