"""One writer a run where there are no locks: who holds it keeps it, who is gone loses it, by a clock moved by hand."""

from __future__ import annotations

import json
import os

import pytest

from lmray.errors import CapacityError
from lmray.runs import lease
from lmray.runs.lease import LOST_S, Lease, Renewing
from lmray.storage.retry import StoreAwayError
from lmray.testing.waiting import wait_until


class Objects(dict):
    """A bucket with one verb for writes."""

    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool:
        if self.get(key) != expected:
            return False
        self[key] = content
        return True


class Time:
    """Passes when somebody sleeps; `beats` is done each time."""

    def __init__(self):
        self.now, self.beats = 0.0, lambda: None

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.beats()


@pytest.fixture
def make():
    store, time, said = Objects(), Time(), []

    def made() -> Lease:
        return Lease(store, "lock", place="s3://b/runs/one", say=said.append, clock=lambda: time.now, sleep=time.sleep)

    made.store, made.time, made.said = store, time, said
    return made


def elsewhere(store: Objects, **changes) -> None:
    """The owner's process is on another machine."""
    owner = json.loads(store["lock"]) | {"machine": "another", "host": "node-7"} | changes
    store["lock"] = json.dumps(owner).encode()


def test_a_free_one_is_taken_at_once_and_again_after_it_was_given_back(make):
    make().take()
    assert make.time.now == 0
    with pytest.raises(CapacityError):
        one = make()
        make.time.beats = lambda: elsewhere(make.store, beats=make.time.now)
        one.take()


def test_given_back_it_is_free_at_once(make):
    first, second = make(), make()
    first.take()
    first.give_back()
    second.take()
    assert make.time.now == 0 and make.said == []


def test_an_owner_who_shows_signs_of_life_keeps_it_and_is_named(make):
    owner, other = make(), make()
    owner.take()
    make.time.beats = lambda: owner.renew() if make.time.now % 10 == 0 else None
    with pytest.raises(CapacityError, match=f"another process is running this run .process {os.getpid()}"):
        other.take()
    assert 0 < make.time.now < LOST_S
    assert "waiting up to 1 min" in make.said[0] and len(make.said) == 1


def test_who_waits_for_it_gets_it_once_it_is_given_back(make):
    owner, other = make(), make()
    owner.take()
    make.time.beats = lambda: owner.renew() if make.time.now < 20 else owner.give_back()
    other.take(wait_s=120)
    assert 20 <= make.time.now < 25
    other.renew()


def test_an_owner_on_another_machine_who_shows_none_loses_it_and_hears_of_it(make):
    owner, other = make(), make()
    owner.take()
    elsewhere(make.store)
    owner._written = make.store["lock"]
    other.take()
    assert LOST_S <= make.time.now <= LOST_S + 5
    with pytest.raises(CapacityError, match="another process is running this run"):
        owner.renew()


def test_an_owner_on_this_machine_that_has_ended_loses_it_at_once(make, monkeypatch):
    make().take()
    monkeypatch.setattr(lease, "is_running", lambda pid: False)
    make().take()
    assert make.time.now == 0


def test_a_write_whose_answer_got_lost_is_the_owners_own(make):
    one = make()
    swap = make.store.compare_and_swap

    def lost(*arguments) -> bool:
        make.store.compare_and_swap = swap
        return not swap(*arguments)

    make.store.compare_and_swap = lost
    one.take()
    make.store.compare_and_swap = lost
    one.renew()
    one.renew()
    assert make.time.now == 0


def test_what_is_no_lease_is_free(make):
    make.store["lock"] = b"spoilt"
    make().take()
    assert make.time.now == 0


def test_it_is_renewed_beside_a_block_and_given_back_after_it(make, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_S", 0.001)
    one, renewed = make(), []
    one.take()
    renew = one.renew
    monkeypatch.setattr(one, "renew", lambda: renewed.append(renew()))
    with Renewing(one):
        while len(renewed) < 3:
            pass
    assert make.store["lock"] == lease.FREE


@pytest.mark.parametrize(
    ("error", "num_warnings"),
    [(StoreAwayError("503"), 0), (CapacityError("s3://b", "access is refused"), 1), (ValueError("a bug"), 1)],
)
def test_no_error_ends_the_renewals(error, num_warnings, make, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_S", 0.001)
    one, errors, swap = make(), [error] * 3, make.store.compare_and_swap
    one.take()
    taken = make.store["lock"]

    def failing(*arguments) -> bool:
        if errors:
            raise errors.pop()
        return swap(*arguments)

    make.store.compare_and_swap = failing
    with Renewing(one, say=make.said.append):
        wait_until(lambda: make.store["lock"] != taken, "a renewal after the errors", timeout_s=20)
    assert make.said == [f"warning: renewing the lease failed and is retried: {error}"] * num_warnings


def test_a_lost_lease_is_reported_and_left_to_its_new_owner(make, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_S", 0.001)
    one = make()
    one.take()
    elsewhere(make.store, token="another")
    taken = make.store["lock"]
    with Renewing(one, say=make.said.append):
        wait_until(lambda: make.said, "a warning", timeout_s=20)
    (warning,) = make.said
    assert "lost the lease on s3://b/runs/one" in warning and "node-7" in warning and make.store["lock"] == taken
