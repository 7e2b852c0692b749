"""The requests of one gateway that wait for a model's replicas, bounded by the wait that a new one must expect.

That wait is the queue's length over the rate at which requests have left it since the oldest one came. So it needs no
number of replicas or gateways, and holds for any engine.
"""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from lmray.inference.protocol.failures import QueueFullError

QUEUED_PER_SLOT = 4
"""The bound on the queue's length, per batch slot of the most replicas that a model may have."""
MIN_LENGTH = 32
"""A shorter queue admits every request: a few clients of a slow engine gain nothing from being sent away."""
TARGETS_PER_WAIT = 5.0
"""The longest expected wait, in multiples of the target time to first token."""
MIN_WAIT_S = 10.0
"""Its lower bound: a client that is refused waits about as long before it has retried."""
STARTING_FACTOR = 3.0
"""How many times as long the wait may seem while further replicas start, which will shorten it."""


class _Mark(NamedTuple):
    """A time, and the requests that had been served until then."""

    time_s: float
    num_served: int


def compute_max_wait_s(target_ttft_s: float) -> float:
    return max(MIN_WAIT_S, TARGETS_PER_WAIT * target_ttft_s)


class RequestQueue:
    """Counts the requests from their submission to a replica's first message."""

    def __init__(self, max_wait_s: float = MIN_WAIT_S, *, clock: Callable[[], float] = time.monotonic):
        self._max_wait_s = max_wait_s
        self._sample_s = max_wait_s / 2
        """The time that a rate is measured before it counts. A burst that free slots absorb is over by then."""
        self._clock = clock
        self._waiting: OrderedDict[object, _Mark] = OrderedDict()
        self._num_served = 0
        self._is_cold = False
        """Whether no replica runs."""
        self._running_s = -math.inf
        """The last time at which one was seen running."""
        self._woke = _Mark(-math.inf, 0)
        """The end of the last wait for a first replica, which says nothing of the rate."""

    @property
    def num_waiting(self) -> int:
        return len(self._waiting)

    def enter(self, *, is_scaling_up: bool = False) -> object:
        """Admits a request and returns its ticket, or raises QueueFullError. `is_scaling_up`: replicas are starting."""
        now_s = self._clock()
        max_wait_s = self._max_wait_s
        if is_scaling_up:
            max_wait_s *= STARTING_FACTOR

        wait_s = self._estimate_wait_s(now_s)
        if wait_s > max_wait_s:
            raise QueueFullError(wait_s, max_wait_s)

        ticket = object()
        self._waiting[ticket] = _Mark(now_s, self._num_served)
        return ticket

    def leave(self, ticket: object, *, is_served: bool) -> None:
        """Ends a request's wait; only the first call counts. Not `is_served`: it failed or was canceled."""
        entered = self._waiting.pop(ticket, None)
        if entered is None or not is_served:
            return

        now_s = self._clock()
        has_waited_long = now_s - entered.time_s > self._sample_s
        if self._is_cold or (has_waited_long and not self._has_replica_run(entered)):
            self._wake(now_s)
        self._num_served += 1

    def note_replicas(self, *, is_running: bool) -> None:
        """Takes whether any replica runs. Without this, none is assumed to run until a waiting request is served."""
        if not is_running:
            self._is_cold = True
            return

        self._running_s = self._clock()
        if self._is_cold:
            self._wake(self._running_s)

    def _wake(self, now_s: float) -> None:
        self._is_cold = False
        self._running_s = now_s
        self._woke = _Mark(now_s, self._num_served)

    def _has_replica_run(self, since: _Mark) -> bool:
        return self._num_served > since.num_served or self._running_s >= since.time_s

    def _estimate_wait_s(self, now_s: float) -> float:
        """0 if the queue is short, waits for the first replica, or is too young to have a rate."""
        if len(self._waiting) < MIN_LENGTH or self._is_cold:
            return 0.0

        since = max(next(iter(self._waiting.values())), self._woke)
        elapsed_s = now_s - since.time_s
        if elapsed_s < self._sample_s or not self._has_replica_run(since):
            return 0.0

        num_served = self._num_served - since.num_served
        if num_served == 0:  # a whole batch may end at any moment, so only the oldest request's wait is known
            return elapsed_s
        return len(self._waiting) * elapsed_s / num_served
