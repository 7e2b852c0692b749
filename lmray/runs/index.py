"""An index of a store's runs for search and sorting, and their curves. It reads again only what has changed."""

from __future__ import annotations

import json
import math
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np
from pydantic_core import from_json

from lmray.runs.listing import RUNS_FOLDER, is_running, list_run_names, parse_file, parse_last_event
from lmray.storage.store import Store

FILES = ("job.yaml", "result.json", "diverged.json", "events.jsonl")
IDLE_AFTER_S = 24 * 3600
"""A run that has not written for this long is taken for not running, without a look at its locks."""
MAX_POINTS = 400
MAX_CACHED_CURVES = 32
Curve = list[tuple[int, float]]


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

    def get(self, field: str) -> Any:
        """The value of one of its own fields, a metric or a setting; None if it has none."""
        if field in ("name", "kind", "state", "time", "step"):
            return getattr(self, field)
        return self.metrics.get(field, self.settings.get(field))


class RunIndex:
    """Thread-safe. All I/O blocks."""

    def __init__(self, store: Store):
        self._store = store
        self._lock = threading.Lock()
        self._entries: dict[str, tuple[object, IndexedRun]] = {}
        self._read_curves = lru_cache(MAX_CACHED_CURVES)(self._parse_curves)

    def list_runs(self) -> list[IndexedRun]:
        with self._lock:
            listing = self._store.snapshot(RUNS_FOLDER)
            names = list_run_names(self._store)
            stamps = {name: [listing.stamp(f"{RUNS_FOLDER}/{name}/{file}") for file in FILES] for name in names}
            known = {name: entry for name, entry in self._entries.items() if stamps.get(name) == entry[0]}
            self._entries = known | {name: (stamps[name], self.read_run(name)) for name in stamps.keys() - known}
            return [self._add_state(self._entries[name][1]) for name in names]

    def read_run(self, path: str) -> IndexedRun:
        """The run at `path` below `runs/`: a name, or that of a sweep's trial."""
        keys = [f"{RUNS_FOLDER}/{path}/{file}" for file in FILES]
        job, result, diverged = (parse_file(key, self._store.get(key) or b"") for key in keys[:3])
        event = {} if result else parse_last_event(self._store.get(keys[3]) or b"")
        metrics = select_finite(result.get("metrics") or {key: value for key, value in event.items() if "." in key})
        step = metrics.get("train.steps", event.get("step"))
        settings = dict(flatten(job))
        written_ns = max((int(stamp[0]) for key in keys if (stamp := self._store.stamp(key))), default=0)
        state = result.get("status") or ("failed" if diverged else "unfinished")
        text = " ".join([path, *(f"{key}={value}" for key, value in settings.items())]).lower()
        facts = (written_ns / 1e9, None if step is None else int(step), result.get("artifact"))
        return IndexedRun(path, job.get("kind", ""), state, *facts, metrics, settings, text)

    def read_curves(self, path: str) -> Mapping[str, Curve]:
        """The curve of each metric, with at most MAX_POINTS steps and values. Each value is the mean of the steps since
        the one before."""
        key = f"{RUNS_FOLDER}/{path}/events.jsonl"
        return self._read_curves(key, self._store.stamp(key))

    def _parse_curves(self, key: str, stamp: object) -> Mapping[str, Curve]:
        events = _parse_events(self._store.get(key) or b"")
        names = sorted(name for name in set[str]().union(*events) if "." in name)
        return {name: _downsample(events, name) for name in names}

    def _add_state(self, run: IndexedRun) -> IndexedRun:
        may_run = run.state == "unfinished" and not 0 < run.time < time.time() - IDLE_AFTER_S
        return replace(run, state="running") if may_run and is_running(self._store, run.name) else run


def select_finite(metrics: Mapping[str, Any]) -> dict[str, float]:
    """The metrics that JSON can hold: a diverged run has NaN."""
    return {name: value for name, value in metrics.items() if isinstance(value, int | float) and math.isfinite(value)}


def flatten(tree: Any, path: str = "") -> Iterator[tuple[str, Any]]:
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
