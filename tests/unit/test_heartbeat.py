"""The heartbeat of a process."""

from __future__ import annotations

import threading

import pytest

from lmray.heartbeat import Pulse


def test_beat_records_the_activity_and_retains_the_step():
    pulse = Pulse()
    pulse.beat("loading batches", step=7)
    pulse.beat("micro-batch 1 of 2")
    assert (pulse.beats, pulse.step, pulse.doing) == (2, 7, "micro-batch 1 of 2")


def test_suspension_lasts_until_the_outermost_block_ends():
    pulse = Pulse()
    with pytest.raises(OSError, match="away"), pulse.waiting("the store"):
        with pulse.waiting("waiting for rank 0"):
            assert pulse.waits
        assert pulse.waits
        raise OSError("away")
    assert not pulse.waits and pulse.doing == "after the store"


def test_concurrent_suspensions_are_all_counted():
    pulse, ready = Pulse(), threading.Barrier(9)

    def wait() -> None:
        for _ in range(200):
            with pulse.waiting("something"):
                pass
        ready.wait(60)

    for thread in [threading.Thread(target=wait, daemon=True) for _ in range(8)]:
        thread.start()
    ready.wait(60)
    assert not pulse.waits
