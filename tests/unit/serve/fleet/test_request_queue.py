"""The bound on a request's expected wait for a replica."""

from __future__ import annotations

from collections import deque
from contextlib import suppress

import pytest

from lmray.errors import CapacityError
from lmray.serve.fleet.request_queue import MIN_LENGTH, QueueFullError, RequestQueue, compute_max_wait_s


class Traffic:
    """Requests in a queue that allows a wait of 10 s."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.queue = RequestQueue(10.0, clock=lambda: self.now_s)
        self.tickets: deque[object] = deque()

    def add(self, count: int) -> None:
        self.tickets += [self.queue.enter() for _ in range(count)]

    def serve(self, *, per_s: int, seconds: int, is_served: bool = True) -> None:
        for _ in range(per_s * seconds):
            self.now_s += 1 / per_s
            self.queue.leave(self.tickets.popleft(), is_served=is_served)


def test_request_is_refused_by_its_expected_wait_and_told_when_to_return():
    traffic = Traffic()
    traffic.add(100)
    traffic.serve(per_s=4, seconds=10)
    with pytest.raises(QueueFullError, match=r"would wait 1\d s\n  allowed: 10 s") as refused:
        traffic.add(1)
    assert isinstance(refused.value, CapacityError) and refused.value.retry_after_s == pytest.approx(5.0, abs=0.5)

    traffic.serve(per_s=4, seconds=6)
    traffic.add(1)


def test_starting_replicas_allow_a_longer_queue():
    traffic = Traffic()
    traffic.add(100)
    traffic.serve(per_s=4, seconds=10)
    traffic.queue.enter(is_scaling_up=True)


def test_long_queue_that_moves_fast_admits():
    traffic = Traffic()
    traffic.add(1000)
    traffic.serve(per_s=64, seconds=8)
    traffic.add(1)


def test_few_clients_of_a_slow_engine_are_admitted():
    traffic = Traffic()
    traffic.add(MIN_LENGTH)
    for _ in range(100):
        traffic.serve(per_s=1, seconds=1)
        traffic.add(1)


def test_wait_for_the_first_replica_refuses_nobody_and_does_not_count_afterwards():
    traffic = Traffic()
    for _ in range(200):
        traffic.now_s += 1.0
        traffic.add(1)
    traffic.serve(per_s=16, seconds=6)
    traffic.add(1)


@pytest.mark.parametrize(("num_served", "arrivals_per_s"), [(32, 16), (1, 1)])
def test_queue_that_moves_in_rare_steps_stays_bounded(num_served, arrivals_per_s):
    traffic = Traffic()
    for second in range(1, 300):
        traffic.now_s = second
        with suppress(QueueFullError):
            for _ in range(arrivals_per_s):
                traffic.add(1)
        if second % 6 == 0:
            for _ in range(num_served):
                traffic.queue.leave(traffic.tickets.popleft(), is_served=True)
    assert len(traffic.tickets) <= max(MIN_LENGTH, 2 * num_served)


def test_queue_that_stands_still_refuses_only_while_a_replica_runs():
    traffic = Traffic()
    traffic.add(100)
    traffic.now_s += 11
    traffic.queue.note_replicas(is_running=True)
    with pytest.raises(QueueFullError):
        traffic.add(1)

    traffic.serve(per_s=1, seconds=2)
    traffic.queue.note_replicas(is_running=False)
    traffic.now_s += 200
    traffic.add(1)

    traffic.queue.note_replicas(is_running=True)
    traffic.serve(per_s=1, seconds=4)
    traffic.add(1)
    traffic.serve(per_s=1, seconds=2)
    with pytest.raises(QueueFullError):
        traffic.add(1)


def test_requests_that_give_up_leave_the_queue_but_show_no_rate():
    traffic = Traffic()
    traffic.add(100)
    traffic.serve(per_s=1, seconds=20, is_served=False)
    traffic.add(1)


def test_longest_wait_follows_the_target():
    assert [compute_max_wait_s(target_s) for target_s in (0.5, 2.0, 10.0)] == [10.0, 10.0, 50.0]
