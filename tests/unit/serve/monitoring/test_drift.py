"""Baselines, windows and alerts of an endpoint's versions, over synthetic scores."""

from __future__ import annotations

import asyncio
import json
import logging
import random
import threading

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from lmray.config.monitor import Monitor
from lmray.errors import DataError, RemoteError
from lmray.scheduling.drift import compare
from lmray.serve.monitoring import drift as module
from lmray.serve.monitoring.drift import DriftDetector
from lmray.store.storage.file_store import FileStore
from tests.unit.serve.flaky import FlakyStore
from tests.unit.serve.http.test_middleware import metrics as samples_of

WINDOW = 30
ONE, TWO = "helper@aaaaaaaaaaaa", "helper@bbbbbbbbbbbb"


@pytest.fixture
def store(tmp_path) -> FileStore:
    return FileStore(tmp_path)


def drift_of(store: FileStore, **settings) -> DriftDetector:
    return DriftDetector(store, "endpoint", Monitor(sample_fraction=1.0, window=WINDOW, **settings))


def feed(drift: DriftDetector, version: str, count: int, *, shift: float = 0.0, seed: int = 0) -> None:
    source = random.Random(seed)

    async def main():
        for _ in range(count):
            scores = {"length": source.gauss(50, 5) + shift, "refusal": 0.0, "log_perplexity": source.gauss(2, 0.3)}
            await drift.add(version, scores)
        await drift.flush()

    asyncio.run(main())


def outcome(drift: DriftDetector, version: str = ONE) -> str:
    return {one["version"]: one["outcome"] for one in drift.report()}[version]


def events(store: FileStore) -> list[dict]:
    return [json.loads(store.get(key) or b"") for key in store.list("endpoints/endpoint/events")]


def test_first_completions_are_the_baseline_for_later_windows(store, caplog):
    drift = drift_of(store)
    feed(drift, ONE, WINDOW)
    assert outcome(drift) == "learning"
    feed(drift, ONE, WINDOW - 1, shift=50.0)
    assert outcome(drift) == "learning", "no window is full"
    feed(drift, ONE, 1, shift=50.0)
    assert outcome(drift) == "alert"
    [told] = drift.report()
    assert (told["answers"], told["alerts"], told["baseline"], told["window"]) == (2 * WINDOW, 1, WINDOW, 0)
    assert told["measures"]["length"]["distance"] > 1 > told["measures"]["log_perplexity"]["distance"]
    assert told["measures"]["length"]["now"] > told["measures"]["length"]["before"] + 40
    warned = [one.getMessage() for one in caplog.records if one.levelno == logging.WARNING]
    assert len(warned) == 1 and f"drift detected in the completions of `{ONE}`: length " in warned[0]


def test_alert_is_one_event_until_recovery(store):
    drift = drift_of(store)
    feed(drift, ONE, WINDOW)
    feed(drift, ONE, 2 * WINDOW, shift=50.0, seed=1)
    assert (outcome(drift), drift.report()[0]["alerts"]) == ("alert", 2)
    [event] = events(store)
    assert (event["event"], event["version"], event["outcome"]) == ("drift", ONE, "alert")
    assert event["measures"]["length"]["distance"] > 1
    feed(drift, ONE, WINDOW, seed=2)
    assert outcome(drift) == "ok"
    assert [event["outcome"] for event in events(store)] == ["alert", "ok"]


def test_no_alert_without_drift(store):
    drift = drift_of(store)
    for seed in range(40):
        feed(drift, ONE, WINDOW, seed=seed)
    assert outcome(drift) == "ok" and drift.report()[0]["alerts"] == 0 and events(store) == []


def test_slow_comparison_does_not_block_the_event_loop(store, monkeypatch):
    drift, entered, opened = drift_of(store), threading.Event(), threading.Event()
    feed(drift, ONE, 2 * WINDOW - 1)

    def held(*values, **settings):
        entered.set()
        assert opened.wait(60)
        return compare(*values, **settings)

    monkeypatch.setattr(module, "compare", held)

    async def main():
        await drift.add(ONE, {"length": 50.0})
        comparing = asyncio.ensure_future(drift.flush())
        await asyncio.to_thread(entered.wait)
        assert not comparing.done()
        opened.set()
        await comparing

    asyncio.run(main())
    assert outcome(drift) == "ok"


def test_baseline_and_window_survive_a_restart(store):
    feed(drift_of(store), ONE, WINDOW - 1)
    feed(drift_of(store), ONE, 1)
    feed(drift_of(store), ONE, WINDOW - 1, shift=50.0)
    again = drift_of(store)
    feed(again, ONE, 1, shift=50.0)
    assert outcome(again) == "alert"


def test_gateways_fill_one_window_and_raise_one_alert(store, caplog):
    first, second, idle = (drift_of(store) for _ in range(3))
    feed(first, ONE, WINDOW)

    async def main():
        for number in range(WINDOW):
            await (first, second)[number % 2].add(ONE, {"length": 100.0 + number})
        await asyncio.gather(first.flush(), second.flush())
        await asyncio.gather(first.refresh(), second.refresh(), idle.poll())

    asyncio.run(main())
    assert first.report() == second.report() == idle.report()
    assert (outcome(idle), idle.report()[0]["answers"]) == ("alert", 2 * WINDOW)
    assert len(events(store)) == 1 == caplog.text.count("drift detected")
    asyncio.run(drift_of(store).reset(ONE))
    asyncio.run(first.refresh())
    assert outcome(first) == "learning"


def test_baseline_of_an_earlier_release_is_used(store):
    baseline = {"count": WINDOW, "values": {"length": [float(number) for number in range(WINDOW)]}}
    store.put(f"endpoints/endpoint/drift/{ONE}.json", json.dumps(baseline).encode())
    drift = drift_of(store)
    feed(drift, ONE, WINDOW)
    assert outcome(drift) == "alert"


def test_version_without_recent_samples_is_not_reported(store, monkeypatch):
    drift = drift_of(store)
    feed(drift, ONE, 1)
    monkeypatch.setattr(module, "RETIRED_S", -1.0)
    assert drift.report() == []


def test_scores_and_a_reset_wait_for_an_unavailable_store(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "MAX_UNSYNCED", 3)
    drift = drift_of(store := FlakyStore(tmp_path))
    feed(drift, ONE, 1)
    store.is_down = True
    feed(drift, ONE, 5)
    with pytest.raises(RemoteError, match="reset once it is back"):
        asyncio.run(drift.reset(ONE))
    store.is_down = False
    feed(drift, ONE, 0)
    assert (drift.report()[0]["answers"], drift.report()[0]["baseline"], drift.missed) == (4, 0, 2)


def test_baseline_is_per_version_or_per_adapter(store):
    own = drift_of(store)
    feed(own, ONE, 2 * WINDOW)
    feed(own, TWO, 2 * WINDOW, shift=50.0)
    assert (outcome(own, ONE), outcome(own, TWO)) == ("ok", "ok")
    shared = drift_of(store, baseline="adapter")
    feed(shared, ONE, 2 * WINDOW)
    feed(shared, TWO, WINDOW, shift=50.0)
    assert (outcome(shared, ONE), outcome(shared, TWO)) == ("ok", "alert")


def test_reset_rebuilds_the_baseline_also_after_a_restart(store):
    drift = drift_of(store)
    feed(drift, ONE, WINDOW)
    feed(drift, ONE, WINDOW, shift=50.0)
    asyncio.run(drift.reset(ONE))
    assert outcome(drift) == "learning" and drift.report()[0]["baseline"] == 0
    restarted = drift_of(store)
    for one in (drift, restarted):
        feed(one, ONE, 2 * WINDOW, shift=50.0)
        assert outcome(one) == "ok"


def test_an_unknown_version_cannot_be_reset(store):
    drift = drift_of(store)
    with pytest.raises(DataError, match="is not monitored") as caught:
        asyncio.run(drift.reset(ONE))
    assert "no version has been sampled yet" in str(caught.value)
    feed(drift, ONE, 1)
    with pytest.raises(DataError, match="did you mean"):
        asyncio.run(drift.reset(ONE[:-1] + "b"))


@pytest.mark.parametrize("corrupt", [b"{", b"[1]", b'{"values": {"length": "x"}}', b'{"values": 3}'])
def test_corrupt_baseline_is_logged_and_rebuilt(store, caplog, corrupt):
    store.put(f"endpoints/endpoint/drift/{ONE}.json", corrupt)
    drift = drift_of(store)
    feed(drift, ONE, WINDOW)
    assert f"{ONE}.json is corrupt" in caplog.text
    assert json.loads(store.get(f"endpoints/endpoint/drift/{ONE}.json") or b"")["count"] == WINDOW


def test_missing_metric_is_compared_over_the_other_completions(store):
    drift = drift_of(store)

    async def main():
        for place in range(2 * WINDOW):
            late = place >= WINDOW
            whole = {"length": 90.0 if late else 10.0 + place % 3} if place % 2 else {}
            await drift.add(ONE, {**whole, "refusal": 0.0})
        await drift.flush()

    asyncio.run(main())
    [told] = drift.report()
    assert told["measures"]["length"]["distance"] > 1 and "log_perplexity" not in told["measures"]


def test_memory_and_metrics_are_bounded_and_alerts_come_first(store, monkeypatch):
    monkeypatch.setattr(module, "MAX_VERSIONS", 8)
    monkeypatch.setattr(module, "MAX_EXPORTED", 3)
    drift = drift_of(store)
    feed(drift, ONE, WINDOW)
    feed(drift, ONE, WINDOW, shift=50.0)
    for place in range(7):
        feed(drift, f"a{place}@cccccccccccc", 3 * WINDOW)
    registry = CollectorRegistry()
    registry.register(drift)
    found = samples_of(generate_latest(registry).decode())
    assert len(drift.report()) == 8 == len(drift._baselines)
    assert found['lmray_serve_drift_alert{model="helper",version="aaaaaaaaaaaa"}'] == 1
    assert found['lmray_serve_drift_alerts_total{model="helper",version="aaaaaaaaaaaa"}'] == 1
    assert found['lmray_serve_drift_distance{measure="length",model="helper",version="aaaaaaaaaaaa"}'] > 1
    assert sum(name.startswith("lmray_serve_drift_answers_total") for name in found) == 3
    feed(drift, "b@cccccccccccc", 1)
    assert len(drift.report()) == 8
