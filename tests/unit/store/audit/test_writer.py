"""Usage and queued entries of several gateways, through days, outages and kills."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from lmray.store.audit import writer as module
from lmray.store.audit.log import LOG, AuditLog, Entry, record
from lmray.store.audit.usage import USAGE, USAGE_ACTION, Usage, read_usage
from lmray.store.audit.writer import DAY_S, AuditWriter
from lmray.store.storage.store import open_store

REQUEST = Usage("team-a", "tiny", 1, 0, 10, 5)


class Clock:
    day = 1

    def __call__(self) -> float:
        return self.day * DAY_S + 60.0


@pytest.fixture
def clock(monkeypatch) -> Clock:
    """Also leaves flushing to the test."""
    monkeypatch.setattr(AuditWriter, "_start", lambda self: None)
    return Clock()


def count_requests(store) -> dict[str, int]:
    return {group[0]: usage.requests for group, usage in read_usage(store).items()}


@pytest.mark.parametrize("kind", ["folder", "bucket"])
def test_totals_equal_a_naive_sum_in_one_object_per_gateway_and_day(kind, request, clock):
    store = open_store(request.getfixturevalue("bucket") if kind == "bucket" else None)
    writers, rng, expected = [AuditWriter(store, "chat", clock=clock) for _ in range(2)], random.Random(0), Counter()
    for number in range(3000):
        clock.day = 1 + number // 1000
        usage = Usage(rng.choice("ab"), rng.choice("xy"), 1, rng.randrange(2), rng.randrange(99), rng.randrange(99))
        rng.choice(writers).count(usage)
        for name in ("requests", "errors", "prompt_tokens", "completion_tokens"):
            expected[(f"1970-01-0{clock.day + 1}", "chat", usage.key, usage.model), name] += getattr(usage, name)
        if number % 400 == 0:
            rng.choice(writers).flush()
    writers[0].close()
    writers[1].flush()
    totals = read_usage(store)
    assert {(group, name): getattr(totals[group], name) for group, name in expected} == expected
    assert (len(store.list(LOG)), len(store.list(USAGE)), AuditLog(store).verify()[1]) == (5, 1, [])


def test_an_idle_gateway_writes_nothing(clock, monkeypatch):
    store = open_store()
    writer = AuditWriter(store, "chat", clock=clock)
    writer.close()
    assert not store.root.exists()
    writer.count(REQUEST)
    writer.flush()
    monkeypatch.setattr(store, "put", pytest.fail)
    writer.flush()


def test_usage_of_a_killed_gateway_is_closed_by_another_and_counts_once(clock):
    store = open_store()
    stalled, other = (AuditWriter(store, "chat", clock=clock) for _ in range(2))
    stalled.count(REQUEST)
    stalled.flush()
    stalled.count(REQUEST)
    clock.day = 3
    other.count(REQUEST)
    other.close()
    assert store.list(USAGE) == [] and count_requests(store) == {"1970-01-02": 1, "1970-01-04": 1}
    stalled.close()
    assert count_requests(store) == {"1970-01-02": 2, "1970-01-04": 1}


def test_counts_after_closing_and_after_the_clock_went_back_are_added(clock):
    store = open_store()
    writer = AuditWriter(store, "chat", clock=clock)
    for clock.day in (1, 2, 1):
        writer.count(REQUEST)
        writer.flush()
    writer.close()
    writer.count(REQUEST)
    writer.close()
    assert count_requests(store) == {"1970-01-02": 1, "1970-01-03": 3}


def test_an_outage_delays_entries_and_usage(clock, bucket, bucket_server, caplog, monkeypatch):
    monkeypatch.setattr(module, "MAX_PENDING_ENTRIES", 2)
    store = open_store(bucket, retry=None)
    writer = AuditWriter(store, "chat", clock=clock)
    bucket_server.down = 403
    writer.count(REQUEST)
    for target in ("first", "second", "overflow"):
        writer.add(Entry("adapter.pin", target))
        writer.flush()
    assert caplog.text.count("wait in memory") == 1 and '"overflow"' in caplog.text
    bucket_server.healthy()
    writer.flush()
    assert [entry.target for entry in AuditLog(store).read()] == ["first", "second"]
    assert count_requests(store) == {"1970-01-02": 1}
    writer.count(REQUEST)
    bucket_server.down = 403
    writer.close()
    assert '"requests": 2' in caplog.text


def test_corrupt_usage_is_named_and_skipped(caplog):
    store = open_store()
    store.put(f"{USAGE}/1970-01-02/x.json", b"{")
    record(store, USAGE_ACTION, "chat", day="1970-01-02", writer="x", usage=[{"key": "", "model": "", "requests": "1"}])
    assert read_usage(store) == {} and "x.json" in caplog.text and "entry 1 " in caplog.text
