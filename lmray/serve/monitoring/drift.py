"""Drift state of each served version: baseline, current window and last comparison. Holds only numbers.

A version's first completions form its baseline. Each later full window is compared with it (`lmray.scheduling.drift`).
A change of the outcome is logged and stored as an event. The state is in the store, where all gateways add to it.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from lmray.common.logs import get_logger
from lmray.config.monitor import Monitor
from lmray.errors import DataError, LmrayError, RemoteError, did_you_mean
from lmray.scheduling.drift import MetricDifference, compare
from lmray.serve.monitoring.metrics import build_family
from lmray.serve.shared import SYNC_TIMEOUT_S, SharedDocument, run_in_store_thread
from lmray.store.storage.store import Store

MAX_VERSIONS = 1000
"""Baselines in a gateway's memory; the least recently used are dropped from it."""
MAX_EXPORTED = 50
"""Versions exported as metrics, those with alerts first."""
MAX_UNSYNCED = 10_000
"""Scores per baseline that wait for the store."""
RETIRED_S = 86_400.0
"""Time without a sample after which a version is no longer reported, so that a retired version's alert ends."""
POLL_INTERVAL_S = 10.0
logger = get_logger(__name__)
Outcome = Literal["learning", "ok", "alert"]
Event = dict[str, Any]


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

    window: ScoreWindow = field(default_factory=ScoreWindow)
    num_completions: int = 0
    alerts: int = 0
    outcome: Outcome = "learning"
    differences: dict[str, MetricDifference] = field(default_factory=dict)
    """The difference in each metric, as measured in the last full window."""
    sampled_s: float = 0.0
    """Time of the last sample."""


@dataclass
class Baseline(ScoreWindow):
    """A baseline, and the versions that are compared with it."""

    versions: dict[str, VersionDrift] = field(default_factory=dict)

    def add_completion(self, version: str, scores: Mapping[str, float], settings: Monitor) -> Event | None:
        """Adds one completion's scores, and compares a full window. Returns the event if an alert begins or ends."""
        state = self.versions.setdefault(version, VersionDrift())
        state.num_completions += 1
        state.sampled_s = round(time.time(), 3)
        (self if self.count < settings.window else state.window).add(scores)
        if state.window.count < settings.window:
            return None
        state.differences = compare(self.values, state.window.values, false_alarms=settings.false_alarms)
        has_drifted = any(each.drifted for each in state.differences.values())
        had_drifted = state.outcome == "alert"
        state.window = ScoreWindow()
        state.outcome = "alert" if has_drifted else "ok"
        state.alerts += has_drifted
        if has_drifted == had_drifted:
            return None
        event = {"event": "drift", "version": version, "outcome": state.outcome, "answers": state.num_completions}
        measures = {name: asdict(difference) for name, difference in state.differences.items()}
        return {**event, "measures": measures, "time": state.sampled_s}

    def reset(self) -> None:
        self.count = 0
        self.values = {}
        for state in self.versions.values():
            state.window = ScoreWindow()
            state.outcome = "learning"
            state.differences = {}


class _SharedBaseline(SharedDocument[Baseline]):
    def __init__(self, store: Store, key: str, events_folder: str, settings: Monitor):
        super().__init__(store, key, Baseline)
        self._events_folder = events_folder
        self._settings = settings
        self.unsynced: list[tuple[str, Mapping[str, float] | None]] = []
        """Versions with a completion's scores; None resets the baseline."""
        self.stamp: object = None
        """The stamp in the store before the last refresh."""

    async def _exchange(self) -> None:
        written = list(self.unsynced)

        def merge(baseline: Baseline) -> list[Event]:
            events = []
            for version, scores in written:
                if scores is None:
                    baseline.reset()
                elif (event := baseline.add_completion(version, scores, self._settings)) is not None:
                    events.append(event)
            if written:
                baseline.versions = {name: state for name, state in baseline.versions.items() if _is_recent(state)}
            return events

        events = await self._update(merge)
        del self.unsynced[: len(written)]
        if events:
            await run_in_store_thread(lambda: self._report(events))

    def _report(self, events: list[Event]) -> None:
        for event in events:
            drifted = {name: each for name, each in event["measures"].items() if MetricDifference(**each).drifted}
            summary = "; ".join(f"{name} {each['before']:.4g} -> {each['now']:.4g}" for name, each in drifted.items())
            if drifted:
                logger.warning("drift detected in the completions of `%s`: %s", event["version"], summary)
            else:
                logger.warning("completions of `%s` match the baseline again", event["version"])
            self._store.put(f"{self._events_folder}/{time.time_ns()}-drift.json", (json.dumps(event) + "\n").encode())


class DriftDetector(Collector):
    """Drift detection for all versions of one endpoint, by `NAME@VERSION`."""

    def __init__(self, store: Store, endpoint: str, settings: Monitor):
        self._store = store
        self._settings = settings
        self._folder = f"endpoints/{endpoint}"
        self._baselines: OrderedDict[str, _SharedBaseline] = OrderedDict()
        self._polled_s = -math.inf
        self.missed = 0
        """Sampled completions that this gateway dropped unscored."""

    async def add(self, version: str, scores: Mapping[str, float]) -> None:
        """Adds one completion's scores; they count from the next sync on."""
        baseline = self._get_baseline(self._key(version))
        if len(baseline.unsynced) < MAX_UNSYNCED:
            baseline.unsynced.append((version, scores))
        else:
            self.missed += 1
        baseline.schedule_sync()

    async def flush(self) -> None:
        """Waits until all scores so far count, unless the store is unavailable."""
        await asyncio.gather(*(baseline.sync() for baseline in self._baselines.values() if baseline.unsynced))

    async def refresh(self) -> None:
        """Flushes, and reads what other gateways have changed. The last state stays if the store is unavailable."""
        await self.flush()
        with suppress(OSError, LmrayError):
            stamps = await asyncio.wait_for(run_in_store_thread(self._list_recent), SYNC_TIMEOUT_S)
            await asyncio.gather(*(self._read(self._get_baseline(key), stamp) for key, stamp in stamps.items()))

    async def poll(self) -> None:
        """Refreshes, at most every `POLL_INTERVAL_S`."""
        if time.monotonic() - self._polled_s >= POLL_INTERVAL_S:
            self._polled_s = time.monotonic()
            with suppress(TimeoutError):
                await asyncio.wait_for(self.refresh(), SYNC_TIMEOUT_S)

    async def reset(self, version: str) -> None:
        """Rebuilds the baseline of `version` from its next completions. Raises DataError for an unknown version, and
        RemoteError if the store is unavailable."""
        await self.refresh()
        if version not in (versions := self._list_versions()):
            allowed = ", ".join(versions) or "no version has been sampled yet"
            raise DataError(
                f"version `{version}`", "is not monitored", allowed=allowed, hint=did_you_mean(version, versions)
            )
        baseline = self._get_baseline(self._key(version))
        baseline.unsynced.append((version, None))
        await baseline.sync()
        if baseline.is_offline:
            raise RemoteError(self._store.location, "the store is unavailable; the baseline is reset once it is back")

    def report(self) -> list[dict[str, Any]]:
        """The state of every monitored version as of the last sync; JSON types."""
        return [
            {
                "version": version,
                "outcome": (state := baseline.versions[version]).outcome,
                "answers": state.num_completions,
                "alerts": state.alerts,
                "baseline": baseline.count,
                "window": state.window.count,
                "measures": {name: asdict(difference) for name, difference in state.differences.items()},
            }
            for version, baseline in sorted(self._list_versions().items())
        ]

    def collect(self) -> Iterator[Metric]:
        """Prometheus metrics of at most `MAX_EXPORTED` versions. May be called from another thread."""
        states = [(version, record.versions[version]) for version, record in self._list_versions().items()]
        ranked = sorted(states, key=lambda item: (item[1].outcome != "alert", -item[1].num_completions))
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

    def _list_versions(self) -> dict[str, Baseline]:
        return {
            version: baseline
            for key, baseline in [(key, shared.state) for key, shared in list(self._baselines.items())]
            for version, state in baseline.versions.items()
            if _is_recent(state) and key == self._key(version)  # `monitor.baseline` may have changed
        }

    def _list_recent(self) -> dict[str, object]:
        """The stamps of the baselines that changed most recently."""
        folder = f"{self._folder}/drift"
        since_ns = (time.time() - RETIRED_S) * 1e9
        listing = self._store.snapshot(folder)
        stamps = [(stamp, key) for key in listing.list(folder) if (stamp := listing.stamp(key))]
        return {key: stamp for stamp, key in sorted(stamps)[-MAX_VERSIONS:] if int(stamp[0]) > since_ns}

    async def _read(self, baseline: _SharedBaseline, stamp: object) -> None:
        if baseline.stamp != stamp:
            baseline.stamp = stamp  # a failed sync is repeated
            await baseline.sync()

    def _get_baseline(self, key: str) -> _SharedBaseline:
        if key not in self._baselines:
            self._baselines[key] = _SharedBaseline(self._store, key, f"{self._folder}/events", self._settings)
        self._baselines.move_to_end(key)
        if len(self._baselines) > MAX_VERSIONS:
            self._baselines.popitem(last=False)  # its scheduled sync still runs
        return self._baselines[key]

    def _key(self, version: str) -> str:
        compared = version if self._settings.baseline == "version" else version.partition("@")[0]
        return f"{self._folder}/drift/{compared}.json"


class MissedSamples(Collector):
    """The one drift metric that each gateway counts by itself."""

    def __init__(self, drift: DriftDetector):
        self._drift = drift

    def collect(self) -> Iterator[Metric]:
        yield build_family("lmray_serve_drift_missed_total", (), [((), self._drift.missed)])


def _is_recent(state: VersionDrift) -> bool:
    return state.sampled_s > time.time() - RETIRED_S
