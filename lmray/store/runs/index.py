"""An index of a store's runs for search and sorting, and their curves.

It reads every run once. After that, a listing checks a fixed number of runs for changes, however many there are: the
running ones, the latest, and the others in turn.
"""

from __future__ import annotations

import heapq
import json
import math
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np
from pydantic_core import from_json

from lmray.common.redaction import redact_urls
from lmray.errors import ArtifactError
from lmray.store.run_folder import RunFolder
from lmray.store.runs.event_segments import combine_stamps, read_event_log
from lmray.store.runs.listing import RUNS_FOLDER, SUMMARY_FILES, is_run_name, is_running, parse_file, parse_last_event
from lmray.store.runs.owner import OWNER_FILE, decode_owner
from lmray.store.storage.listings import PacedListing
from lmray.store.storage.store import MAX_CONCURRENT_READS, Store
from lmray.store.upgrade.jobs import upgrade_job

FILES = (*SUMMARY_FILES, OWNER_FILE, RunFolder.EVENTS)
IDLE_AFTER_S = 24 * 3600
"""A run that has not written for this long is taken for not running, without a look at its locks."""
NUM_LATEST = 50
"""The most recently written runs, which every listing checks for changes."""
NUM_IN_TURN = 50
"""The other runs that a listing checks: those that were checked longest ago."""
MAX_CACHED_RUNS = 64
MAX_POINTS = 400
MAX_CACHED_CURVES = 32
Curve = list[tuple[int, float]]
Stamps = tuple[tuple[int | str, ...] | None, ...]
"""The stamp of each of a run's FILES."""


@dataclass(frozen=True)
class IndexedRun:
    name: str
    kind: str
    state: str
    """The run's state, as in `RunSummary`."""
    time: float
    step: int | None
    artifact: str | None
    metrics: Mapping[str, float]
    """The run's finite metrics: those of its result, else of its last step."""
    settings: Mapping[str, Any]
    """The run's job, by dotted keys."""
    text: str
    """What a search looks at, in lower case."""
    owner: str | None = None

    def get(self, field: str) -> Any:
        """The value of one of its own fields, a metric or a setting; None if it has none."""
        if field in ("name", "kind", "state", "time", "step", "owner"):
            return getattr(self, field)
        return self.metrics.get(field, self.settings.get(field))


@dataclass(frozen=True)
class _Entry:
    stamps: Stamps
    run: IndexedRun
    """As its files say: never `running`."""
    is_running: bool

    def get_run(self) -> IndexedRun:
        return replace(self.run, state="running") if self.is_running else self.run


class RunIndex:
    """Thread-safe. All I/O blocks."""

    def __init__(self, store: Store):
        self._store = store
        self._lock = threading.Lock()
        self._names = PacedListing(lambda: store.scan(RUNS_FOLDER).folders)
        self._entries: dict[str, _Entry | None] = {}
        """By name, in the order in which they were last checked. None for a folder without files."""
        self._read_cached = lru_cache(MAX_CACHED_RUNS)(self._read)
        self._read_curves = lru_cache(MAX_CACHED_CURVES)(self._parse_curves)

    def list_runs(self) -> list[IndexedRun]:
        """All runs, by name. In a large store, a new run or the change of an old one shows after some listings."""
        with self._lock:
            names = list(filter(is_run_name, self._names.get()))
            for name in self._entries.keys() - names:
                del self._entries[name]

            due = [name for name in names if name not in self._entries] + self._choose_due()
            with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
                checked = list(pool.map(self._check, due))
            for name, entry in zip(due, checked, strict=True):
                self._entries.pop(name, None)  # it goes to the end
                self._entries[name] = entry
            return [entry.get_run() for name in names if (entry := self._entries[name])]

    def find_run(self, path: str) -> IndexedRun | None:
        """The run at `path` below `runs/`, a name or that of a sweep's trial, as it is now. None if it has no file."""
        entry = self._check(path)
        return entry and entry.get_run()

    def read_run(self, path: str) -> IndexedRun:
        """Like `find_run`, with an empty run for one that has no file yet."""
        return self.find_run(path) or self._read(path, (None,) * len(FILES))

    def _choose_due(self) -> list[str]:
        entries = {name: entry for name, entry in self._entries.items() if entry}
        due = {name for name, entry in entries.items() if entry.is_running}
        due.update(heapq.nlargest(NUM_LATEST, entries, key=lambda name: entries[name].run.time))
        others = [name for name in self._entries if name not in due]
        return [*due, *others[:NUM_IN_TURN]]

    def _check(self, path: str) -> _Entry | None:
        """One request for a run that has ended and is unchanged."""
        files = combine_stamps(self._store.scan(f"{RUNS_FOLDER}/{path}").stamps)
        if not files:
            return None

        stamps = tuple(files.get(name) for name in FILES)
        known = self._entries.get(path)
        run = known.run if known and known.stamps == stamps else self._read_cached(path, stamps)
        may_run = run.state == "unfinished" and not 0 < run.time < time.time() - IDLE_AFTER_S
        return _Entry(stamps, run, may_run and is_running(self._store, path))

    def _read(self, path: str, stamps: Stamps) -> IndexedRun:
        def read(name: str) -> bytes:
            if stamps[FILES.index(name)] is None:
                return b""
            if name == RunFolder.EVENTS:
                return read_event_log(self._store, f"{RUNS_FOLDER}/{path}")
            return self._store.get(f"{RUNS_FOLDER}/{path}/{name}") or b""

        job, result, diverged = (parse_file(name, read(name)) for name in SUMMARY_FILES)
        event = {} if result else parse_last_event(read(RunFolder.EVENTS))
        metrics = select_finite(result.get("metrics") or {key: value for key, value in event.items() if "." in key})
        step = metrics.get("train.steps", event.get("step"))
        with suppress(ArtifactError):  # a run of a newer format is listed with its record as it is
            job, _ = upgrade_job(job, path)
        settings = redact_urls(dict(flatten(job)))  # here, so that a search cannot find a credential either
        owner = decode_owner(read(OWNER_FILE))
        return IndexedRun(
            name=path,
            kind=job.get("kind", ""),
            state=result.get("status") or ("failed" if diverged else "unfinished"),
            time=max((int(stamp[0]) for stamp in stamps if stamp), default=0) / 1e9,
            step=None if step is None else int(step),
            artifact=result.get("artifact"),
            metrics=metrics,
            settings=settings,
            text=" ".join([path, owner or "", *(f"{key}={value}" for key, value in settings.items())]).lower(),
            owner=owner,
        )

    def read_curves(self, path: str) -> Mapping[str, Curve]:
        """The curve of each metric, with at most MAX_POINTS steps and values. Each value is the mean of the steps since
        the one before."""
        folder = f"{RUNS_FOLDER}/{path}"
        return self._read_curves(folder, combine_stamps(self._store.scan(folder).stamps).get(RunFolder.EVENTS))

    def _parse_curves(self, folder: str, stamp: object) -> Mapping[str, Curve]:
        events = _parse_events(read_event_log(self._store, folder))
        names = sorted(name for name in set[str]().union(*events) if "." in name)
        return {name: _downsample(events, name) for name in names}


def select_finite(metrics: Mapping[str, Any]) -> dict[str, float]:
    """The metrics that JSON can hold: a diverged run has NaN."""
    return {name: value for name, value in metrics.items() if isinstance(value, int | float) and math.isfinite(value)}


def flatten(tree: object, path: str = "") -> Iterator[tuple[str, Any]]:
    """The leaves of `tree` by dotted keys. All but finite numbers become text."""
    if isinstance(tree, dict) or (isinstance(tree, list) and any(isinstance(item, dict) for item in tree)):
        children = tree.items() if isinstance(tree, dict) else enumerate(tree)
        for key, value in children:
            yield from flatten(value, f"{path}.{key}" if path else str(key))
    elif isinstance(tree, str) or (
        isinstance(tree, int | float) and not isinstance(tree, bool) and math.isfinite(tree)
    ):
        yield path, tree
    else:
        yield path, json.dumps(tree, ensure_ascii=False, default=str)


def sort_runs(runs: Sequence[IndexedRun], field: str, *, is_descending: bool) -> list[IndexedRun]:
    """Numbers before texts, and runs without the field last, in either direction."""
    values = [(run.get(field), run) for run in runs]
    groups = ([item for item in values if isinstance(item[0], kind)] for kind in ((int, float), str))
    ordered = [run for group in groups for _, run in sorted(group, key=lambda item: item[0], reverse=is_descending)]
    return ordered + [run for value, run in values if value is None]


def _parse_events(log: bytes) -> list[dict[str, Any]]:
    lines = log[: log.rfind(b"\n") + 1].splitlines()
    try:
        return from_json(b"[" + b",".join(lines) + b"]")
    except ValueError:  # a kill has cut a line
        return [event for line in lines if (event := parse_last_event(line))]


def _downsample(events: Sequence[Mapping[str, Any]], name: str) -> Curve:
    values = np.array([event.get(name) for event in events], dtype=float)  # None becomes NaN
    (kept,) = np.isfinite(values).nonzero()
    if not len(kept):
        return []
    starts = np.arange(0, len(kept), math.ceil(len(kept) / MAX_POINTS))
    stops = np.append(starts[1:], len(kept))
    means = np.add.reduceat(values[kept], starts) / (stops - starts)
    return [(events[last]["step"], mean) for last, mean in zip(kept[stops - 1].tolist(), means.tolist(), strict=True)]
