"""Leases, on a fake clock: a live owner keeps its lease, and a dead one loses it."""

from __future__ import annotations

import json
import os

import pytest

from lmray.errors import CapacityError
from lmray.store.runs import lease
from lmray.store.runs.lease import TTL_S, Lease, LeaseRenewer
from lmray.store.storage.retry import StoreUnavailableError
from lmray.testing.waiting import wait_until


class FakeStore(dict):
    """An in-memory `LeaseStore`."""

    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool:
        if self.get(key) != expected:
            return False
        self[key] = content
        return True


class Time:
    """A fake clock that only `sleep` advances; each sleep calls `beats`."""

    def __init__(self):
        self.now, self.num_beats = 0.0, lambda: None

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.num_beats()


@pytest.fixture
def make():
    store, time = FakeStore(), Time()

    def make_lease() -> Lease:
        return Lease(store, "lock", location="s3://b/runs/one", clock=lambda: time.now, sleep=time.sleep)

    make_lease.store, make_lease.time = store, time
    return make_lease


def elsewhere(store: FakeStore, **changes) -> None:
    """Moves the lease's owner to another machine."""
    owner = json.loads(store["lock"]) | {"machine": "another", "host": "node-7"} | changes
    store["lock"] = json.dumps(owner).encode()


def test_free_lease_is_acquired_at_once_and_then_excludes_others(make):
    make().acquire()
    assert make.time.now == 0
    with pytest.raises(CapacityError):
        holder = make()
        make.time.num_beats = lambda: elsewhere(make.store, beats=make.time.now)
        holder.acquire()


def test_released_lease_is_free_at_once(make, caplog):
    first, second = make(), make()
    first.acquire()
    first.release()
    second.acquire()
    assert make.time.now == 0 and caplog.messages == []


def test_renewing_owner_keeps_lease_and_is_named(make, caplog):
    owner, other = make(), make()
    owner.acquire()
    make.time.num_beats = lambda: owner.renew() if make.time.now % 10 == 0 else None
    with pytest.raises(CapacityError, match=f"another process .process {os.getpid()}"):
        other.acquire()
    assert 0 < make.time.now < TTL_S
    assert "waiting up to 1 min" in caplog.messages[0] and len(caplog.messages) == 1


def test_waiting_contender_acquires_lease_on_release(make):
    owner, other = make(), make()
    owner.acquire()
    make.time.num_beats = lambda: owner.renew() if make.time.now < 20 else owner.release()
    other.acquire(wait_s=120)
    assert 20 <= make.time.now < 25
    other.renew()


def test_silent_owner_on_other_machine_loses_lease_after_ttl(make):
    owner, other = make(), make()
    owner.acquire()
    elsewhere(make.store)
    owner._written = make.store["lock"]
    other.acquire()
    assert TTL_S <= make.time.now <= TTL_S + 5
    with pytest.raises(CapacityError, match="another process"):
        owner.renew()


def test_exited_owner_on_this_machine_loses_lease_at_once(make, monkeypatch):
    make().acquire()
    monkeypatch.setattr("lmray.store.storage.files.is_process_running", lambda pid: False)
    make().acquire()
    assert make.time.now == 0


def test_write_with_lost_response_is_recognized_as_own(make):
    holder = make()
    swap = make.store.compare_and_swap

    def lost(*arguments) -> bool:
        make.store.compare_and_swap = swap
        return not swap(*arguments)

    make.store.compare_and_swap = lost
    holder.acquire()
    make.store.compare_and_swap = lost
    holder.renew()
    holder.renew()
    assert make.time.now == 0


def test_corrupt_lease_is_free(make):
    make.store["lock"] = b"corrupt"
    make().acquire()
    assert make.time.now == 0


def test_renewer_renews_in_background_and_releases_on_exit(make, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_INTERVAL_S", 0.001)
    holder, renewed = make(), []
    holder.acquire()
    renew = holder.renew
    monkeypatch.setattr(holder, "renew", lambda: renewed.append(renew()))
    with LeaseRenewer(holder):
        while len(renewed) < 3:
            pass
    assert make.store["lock"] == lease.RELEASED


@pytest.mark.parametrize(
    ("error", "num_warnings"),
    [(StoreUnavailableError("503"), 0), (CapacityError("s3://b", "access denied"), 1), (ValueError("a bug"), 1)],
)
def test_renewals_survive_errors(error, num_warnings, make, monkeypatch, caplog):
    monkeypatch.setattr(lease, "RENEW_INTERVAL_S", 0.001)
    holder, errors, swap = make(), [error] * 3, make.store.compare_and_swap
    holder.acquire()
    taken = make.store["lock"]

    def failing(*arguments) -> bool:
        if errors:
            raise errors.pop()
        return swap(*arguments)

    make.store.compare_and_swap = failing
    with LeaseRenewer(holder):
        wait_until(lambda: make.store["lock"] != taken, "a renewal after the errors", timeout_s=20)
    logged = [(record.levelname, str(error) in record.getMessage()) for record in caplog.records]
    assert logged == [("WARNING", True)] * num_warnings


def test_a_lost_lease_is_reported_and_left_to_its_new_owner(make, monkeypatch, caplog):
    monkeypatch.setattr(lease, "RENEW_INTERVAL_S", 0.001)
    holder = make()
    holder.acquire()
    elsewhere(make.store, token="another")
    taken = make.store["lock"]
    with LeaseRenewer(holder):
        wait_until(lambda: caplog.messages, "a warning", timeout_s=20)
    (warning,) = caplog.messages
    assert "lost the lease on s3://b/runs/one" in warning and "node-7" in warning and make.store["lock"] == taken
