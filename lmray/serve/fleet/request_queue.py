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

from lmray.errors import CapacityError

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


class QueueFullError(CapacityError):
    """A request would wait too long for a replica."""

    def __init__(self, wait_s: float, max_wait_s: float):
        found = f"too many requests are waiting: this one would wait {wait_s:.0f} s"
        super().__init__("endpoint", found, allowed=f"{max_wait_s:.0f} s", hint="retry shortly")
        self.retry_after_s = min(wait_s - max_wait_s, max_wait_s)
        """The time until the queue has room again."""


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
        self._served = _Mark(-math.inf, 0)
        """The last request that was served."""
        self._resumed = self._served
        """The first one after the last standstill."""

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
        self._waiting[ticket] = _Mark(now_s, self._served.num_served)
        return ticket

    def leave(self, ticket: object, *, is_served: bool) -> None:
        """Ends a request's wait; only the first call counts. Not `is_served`: it failed or was canceled."""
        if self._waiting.pop(ticket, None) is None or not is_served:
            return

        served = _Mark(self._clock(), self._served.num_served + 1)
        if served.time_s - self._served.time_s > self._sample_s:
            self._resumed = served
        self._served = served

    def _estimate_wait_s(self, now_s: float) -> float:
        """0 if the queue is short, or its rate unknown."""
        if len(self._waiting) < MIN_LENGTH:
            return 0.0
        # A queue that stands still waits for the first replica, which may take as long as a start.
        if now_s - self._served.time_s > self._sample_s:
            return 0.0

        since = max(next(iter(self._waiting.values())), self._resumed)
        num_served = self._served.num_served - since.num_served
        if now_s - since.time_s < self._sample_s or num_served == 0:
            return 0.0
        return len(self._waiting) * (now_s - since.time_s) / num_served
