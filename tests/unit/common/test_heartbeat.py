"""The heartbeat of a process."""

from __future__ import annotations

import threading

import pytest

from lmray.common.heartbeat import Heartbeat


def test_beat_records_the_activity_and_retains_the_step():
    heartbeat = Heartbeat()
    heartbeat.beat("loading batches", step=7)
    heartbeat.beat("micro-batch 1 of 2")
    assert (heartbeat.num_beats, heartbeat.step, heartbeat.activity) == (2, 7, "micro-batch 1 of 2")


def test_suspension_lasts_until_the_outermost_block_ends():
    heartbeat = Heartbeat()
    with pytest.raises(OSError, match="away"), heartbeat.suspend("the store"):
        with heartbeat.suspend("waiting for rank 0"):
            assert heartbeat.is_suspended
        assert heartbeat.is_suspended
        raise OSError("away")
    assert not heartbeat.is_suspended and heartbeat.activity == "after the store"


def test_concurrent_suspensions_are_all_counted():
    heartbeat, ready = Heartbeat(), threading.Barrier(9)

    def wait() -> None:
        for _ in range(200):
            with heartbeat.suspend("something"):
                pass
        ready.wait(60)

    for thread in [threading.Thread(target=wait, daemon=True) for _ in range(8)]:
        thread.start()
    ready.wait(60)
    assert not heartbeat.is_suspended
