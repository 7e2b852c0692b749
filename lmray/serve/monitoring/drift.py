"""Drift state of each served version: baseline, current window and last comparison. Holds only numbers.

A version's first completions form its baseline, which is saved in the store. Each later full window is compared with it
(`lmray.scheduling.drift`). A change of the outcome is logged and stored as an event. Runs in the gateway.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, Literal, TypeVar

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from lmray.config.monitor import Monitor
from lmray.errors import DataError, did_you_mean
from lmray.logs import get_logger
from lmray.scheduling.drift import MetricDifference, compare
from lmray.serve.monitoring.metrics import build_family
from lmray.storage.store import Store

T = TypeVar("T")
MAX_VERSIONS = 1000
"""Versions monitored at a time; the least recently used are dropped, except for their stored baselines."""
MAX_EXPORTED = 50
"""Versions exported as metrics, those with alerts first."""
logger = get_logger(__name__)
Outcome = Literal["learning", "ok", "alert"]


@dataclass
class ScoreWindow:
    """The scores of several completions, by metric; a completion may lack some metrics."""

    count: int = 0
    values: dict[str, list[float]] = field(default_factory=dict)

    def add(self, scores: Mapping[str, float]) -> None:
        self.count += 1
        for name, value in scores.items():
            self.values.setdefault(name, []).append(value)


@dataclass
class VersionDrift:
    """The drift state of one version."""

    baseline: ScoreWindow
    window: ScoreWindow = field(default_factory=ScoreWindow)
    num_completions: int = 0
    alerts: int = 0
    outcome: Outcome = "learning"
    differences: dict[str, MetricDifference] = field(default_factory=dict)
    """From the last full window."""


class DriftDetector(Collector):
    """Drift detection for all versions of one endpoint, by `NAME@VERSION`."""

    def __init__(self, store: Store, endpoint: str, settings: Monitor):
        self._store, self._settings = store, settings
        self._folder = f"endpoints/{endpoint}"
        self._versions: OrderedDict[str, VersionDrift] = OrderedDict()
        self._baselines: OrderedDict[str, ScoreWindow] = OrderedDict()
        self._lock = asyncio.Lock()  # orders the writes, so that the store matches memory
        self.missed = 0
        """Sampled completions that were dropped unscored."""

    async def add(self, version: str, scores: Mapping[str, float]) -> None:
        """Adds one completion's scores, and compares a full window. Raises OSError if the store is not writable."""
        async with self._lock:
            state = self._versions.get(version) or VersionDrift(await self._load_baseline(version))
            _put_lru(self._versions, version, state)
            state.num_completions += 1
            if state.baseline.count < self._settings.window:
                state.baseline.add(scores)
                if state.baseline.count == self._settings.window:
                    await self._write(self._key(version), asdict(state.baseline))
                return
            state.window.add(scores)
            if state.window.count >= self._settings.window:
                await self._compare_window(version, state)

    async def reset(self, version: str) -> None:
        """Rebuilds the baseline of `version` from its next completions. Raises DataError for an unknown version."""
        if version not in self._versions:
            hint = did_you_mean(version, self._versions)
            allowed = ", ".join(self._versions) or "no version has been sampled yet"
            raise DataError(f"version `{version}`", "is not monitored", allowed=allowed, hint=hint)
        async with self._lock:
            baseline = self._versions[version].baseline
            baseline.count, baseline.values = 0, {}
            for state in self._versions.values():
                if state.baseline is baseline:
                    state.window, state.outcome, state.differences = ScoreWindow(), "learning", {}
            await self._write(self._key(version), asdict(baseline))

    def report(self) -> list[dict[str, Any]]:
        """The state of every monitored version; JSON types."""
        return [
            {
                "version": version,
                "outcome": state.outcome,
                "answers": state.num_completions,
                "alerts": state.alerts,
                "baseline": state.baseline.count,
                "window": state.window.count,
                "measures": {name: asdict(difference) for name, difference in state.differences.items()},
            }
            for version, state in sorted(self._versions.items())
        ]

    def collect(self) -> Iterator[Metric]:
        """Prometheus metrics of at most `MAX_EXPORTED` versions. May be called from another thread."""
        ranked = sorted(self._versions.items(), key=lambda item: (item[1].outcome != "alert", -item[1].num_completions))
        shown = [(version.partition("@")[::2], state) for version, state in ranked[:MAX_EXPORTED]]
        labels = ("model", "version")
        for name, read in (
            ("lmray_serve_drift_answers_total", lambda state: state.num_completions),
            ("lmray_serve_drift_alerts_total", lambda state: state.alerts),
            ("lmray_serve_drift_alert", lambda state: state.outcome == "alert"),
        ):
            yield build_family(name, labels, [(names, read(state)) for names, state in shown])
        distances = [
            ((*names, measure), difference.distance)
            for names, state in shown
            for measure, difference in state.differences.items()
        ]
        yield build_family("lmray_serve_drift_distance", (*labels, "measure"), distances)
        yield build_family("lmray_serve_drift_missed_total", (), [((), self.missed)])

    async def _compare_window(self, version: str, state: VersionDrift) -> None:
        """Compares a full window with the baseline, and starts the next."""
        window, state.window = state.window, ScoreWindow()
        run_test = partial(compare, state.baseline.values, window.values, false_alarms=self._settings.false_alarms)
        differences = await asyncio.to_thread(run_test)  # slow for large windows
        drifted = {name: difference for name, difference in differences.items() if difference.drifted}
        before, state.outcome = state.outcome, "alert" if drifted else "ok"
        state.differences = differences
        state.alerts += bool(drifted)
        if drifted and before != "alert":
            summary = "; ".join(f"{name} {change.before:.4g} -> {change.now:.4g}" for name, change in drifted.items())
            logger.warning("drift detected in the completions of `%s`: %s", version, summary)
        elif before == "alert" and not drifted:
            logger.warning("completions of `%s` match the baseline again", version)
        else:
            return
        event = {"event": "drift", "version": version, "outcome": state.outcome, "answers": state.num_completions}
        measures = {name: asdict(difference) for name, difference in differences.items()}
        name = f"{self._folder}/events/{time.time_ns()}-drift.json"
        await self._write(name, {**event, "measures": measures, "time": round(time.time(), 3)})

    async def _load_baseline(self, version: str) -> ScoreWindow:
        """The baseline of `version`: from memory, from the store, or a new empty one."""
        key = self._key(version)
        if key not in self._baselines:
            document = await asyncio.to_thread(self._store.get, key)
            _put_lru(self._baselines, key, self._decode(key, document))
        return self._baselines[key]

    def _key(self, version: str) -> str:
        compared = version if self._settings.baseline == "version" else version.partition("@")[0]
        return f"{self._folder}/drift/{compared}.json"

    def _decode(self, key: str, document: bytes | None) -> ScoreWindow:
        try:
            stored = json.loads(document or b"{}")
            values = {str(name): list(map(float, scores)) for name, scores in stored.get("values", {}).items()}
            return ScoreWindow(int(stored.get("count", 0)), values)
        except (ValueError, TypeError, AttributeError):
            logger.warning("%s/%s is corrupt: not a valid baseline; rebuilding it", self._store.location, key)
            return ScoreWindow()

    async def _write(self, key: str, value: Any) -> None:
        await asyncio.to_thread(self._store.put, key, (json.dumps(value) + "\n").encode())


def _put_lru(cache: OrderedDict[str, T], key: str, value: T) -> None:
    cache[key] = value
    cache.move_to_end(key)
    if len(cache) > MAX_VERSIONS:
        cache.popitem(last=False)
