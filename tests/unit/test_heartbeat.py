"""The heartbeat of a process."""

from __future__ import annotations

import threading

import pytest

from lmray.heartbeat import Heartbeat


def test_beat_records_the_activity_and_retains_the_step():
    pulse = Heartbeat()
    pulse.beat("loading batches", step=7)
    pulse.beat("micro-batch 1 of 2")
    assert (pulse.num_beats, pulse.step, pulse.activity) == (2, 7, "micro-batch 1 of 2")


def test_suspension_lasts_until_the_outermost_block_ends():
    pulse = Heartbeat()
    with pytest.raises(OSError, match="away"), pulse.suspend("the store"):
        with pulse.suspend("waiting for rank 0"):
            assert pulse.is_suspended
        assert pulse.is_suspended
        raise OSError("away")
    assert not pulse.is_suspended and pulse.activity == "after the store"


def test_concurrent_suspensions_are_all_counted():
    pulse, ready = Heartbeat(), threading.Barrier(9)

    def wait() -> None:
        for _ in range(200):
            with pulse.suspend("something"):
                pass
        ready.wait(60)

    for thread in [threading.Thread(target=wait, daemon=True) for _ in range(8)]:
        thread.start()
    ready.wait(60)
    assert not pulse.is_suspended
