"""The runs in a store: what each is, how far it came, what it holds, and removing those that nobody needs."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from lmray.errors import ArtifactError, CapacityError, did_you_mean
from lmray.runs.lease import FREE, LOST_S
from lmray.runs.storage import home_of
from lmray.storage.file_store import FileStore
from lmray.storage.files import WRITER_LOCK, only_writer
from lmray.storage.store import Store, read_all

FOLDER = "runs"
LOCKS = (".lock", WRITER_LOCK)
"""What the process that runs a run holds, and its worker."""
TOLD = ("job.yaml", "result.json", "diverged.json")


@dataclass(frozen=True)
class RunFacts:
    """One run as it stands."""

    name: str
    kind: str
    """That of its job, like `train`; empty where it has none yet."""
    state: str
    """`running`, or how it ended: `succeeded`, `stopped`, `failed`; `unfinished` where it can go on."""
    step: int | None
    loss: float | None
    num_bytes: int
    time: float
    """When it last wrote one of its files; seconds since 1970."""
    artifact: str | None = None
    """`NAME@VERSION` of what it kept."""
    metrics: Mapping[str, float] = field(default_factory=dict)


def list_runs(store: Store, names: Sequence[str] | None = None) -> list[RunFacts]:
    """All runs, or those of `names`, the one that wrote last at the end."""
    names = run_names(store) if names is None else names
    sizes = store.sizes(FOLDER if len(names) != 1 else f"{FOLDER}/{names[0]}")
    told = read_all(store, [key for name in names for key in _keys(name, *TOLD) if key in sizes])
    going = [name for name in names if f"{FOLDER}/{name}/result.json" not in told]
    told |= read_all(store, [key for name in going for key in _keys(name, "events.jsonl") if key in sizes])
    return sorted((_facts(store, name, sizes, told) for name in names), key=lambda run: run.time)


def find_run(store: Store, name: str) -> RunFacts:
    """The run of that name. Raises ArtifactError, which lists what there is."""
    names = run_names(store)
    if name not in names:
        allowed = ", ".join(names) or "nothing ran there yet"
        found = f"no such run in {store.place}"
        raise ArtifactError(f"run `{name}`", found, allowed=allowed, hint=did_you_mean(name, names))
    return list_runs(store, [name])[0]


def run_names(store: Store) -> list[str]:
    """Sorted."""
    return [name for name in store.folders(FOLDER) if not name.startswith(".")]


def remove_run(store: Store, name: str) -> None:
    """Removes all that the run wrote, here and in the store. Raises CapacityError where a process works on it."""
    home = home_of(store, f"{FOLDER}/{name}")
    with ExitStack() as held:
        for lock in LOCKS:
            held.enter_context(home.only_writer(lock_name=lock))
        store.remove(f"{FOLDER}/{name}/")
        if not home.is_shared:
            shutil.rmtree(home.folder, ignore_errors=True)


def _keys(name: str, *files: str) -> list[str]:
    return [f"{FOLDER}/{name}/{file}" for file in files]


def _facts(store: Store, name: str, sizes: Mapping[str, int], told: Mapping[str, bytes]) -> RunFacts:
    job, result, diverged = (_decoded(key, told.get(key, b"")) for key in _keys(name, *TOLD))
    event = _last_event(told.get(f"{FOLDER}/{name}/events.jsonl", b""))
    metrics = result.get("metrics") or {key: value for key, value in event.items() if "." in key}
    state = result.get("status") or ("running" if _is_running(store, name) else "failed" if diverged else "unfinished")
    step = metrics.get("train.steps", event.get("step"))
    stamps = [store.stamp(key) for key in _keys(name, "result.json", "events.jsonl", "job.yaml") if key in sizes]
    return RunFacts(
        name=name,
        kind=job.get("kind", ""),
        state=state,
        step=None if step is None else int(step),
        loss=metrics.get("train.loss"),
        num_bytes=sum(size for key, size in sizes.items() if key.startswith(f"{FOLDER}/{name}/")),
        time=max((int(stamp[0]) / 1e9 for stamp in stamps if stamp is not None), default=0.0),
        artifact=result.get("artifact"),
        metrics=metrics,
    )


def _decoded(key: str, document: bytes) -> dict[str, Any]:
    """What a file of a run says; nothing where it is missing or spoilt, for the others still tell something."""
    try:
        found = yaml.safe_load(document) if key.endswith(".yaml") else json.loads(document or b"{}")
    except (yaml.YAMLError, ValueError):
        return {}
    return found if isinstance(found, dict) else {}


def _last_event(log: bytes) -> dict[str, Any]:
    """The last whole line: a kill may have cut one."""
    for line in reversed(log.splitlines()):
        try:
            return dict(json.loads(line))
        except (ValueError, TypeError):
            continue
    return {}


def _is_running(store: Store, name: str) -> bool:
    """Whether a process holds one of the run's locks: a file's in a folder, in a bucket an object that it renews."""
    if isinstance(store, FileStore):
        folder = store.root / FOLDER / name
        return any((folder / lock).is_file() and _is_held(folder, lock) for lock in LOCKS)
    leases = read_all(store, _keys(name, *LOCKS))
    stamps = [store.stamp(key) for key, held in leases.items() if held != FREE]
    return any(stamp is not None and time.time() - int(stamp[0]) / 1e9 < LOST_S for stamp in stamps)


def _is_held(folder: Path, lock: str) -> bool:
    try:
        with only_writer(folder, lock_name=lock):
            return False
    except CapacityError:
        return True
