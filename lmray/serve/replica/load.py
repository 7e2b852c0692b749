"""A replica's load, as it reports it to the autoscaling policy."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import NamedTuple, Protocol

NUM_RECENT = 32
"""Number of recent requests in the timing statistics."""
RECENT_S = 30.0
"""Age up to which a first token counts toward the mean wait."""


class _Prefill(NamedTuple):
    """The timing of one request up to its first token."""

    ended_s: float
    wait_s: float
    """The time to first token (TTFT) without the request's own prefill."""
    busy_s: float
    """The part of the TTFT after the previous prefill ended."""
    num_tokens: int


class OnToken(Protocol):
    """Takes a token of a request, with the duration of its prefill if the engine knows it."""

    def __call__(self, prefill_s: float | None = None) -> None: ...


class ReplicaLoad:
    """Tracks running requests, prompts that await prefill, and how long recent ones waited."""

    def __init__(self, clock: Callable[[], float] = time.monotonic):
        self._clock = clock
        self._waiting: dict[object, tuple[float, int]] = {}
        """The start time and prompt tokens of each request that has no token yet, oldest first."""
        self._prefills: deque[_Prefill] = deque(maxlen=NUM_RECENT)
        self._last_prefill_s = float("-inf")

        self._num_requests = 0
        self._num_decoding = 0
        self._num_finished = 0
        self._request_s = 0.0
        """The integral of the number of requests over time, from `_reported_s` to `_counted_s`."""
        self._reported_s = clock()
        self._counted_s = self._reported_s

    @contextmanager
    def track_request(self, num_tokens: int, *, weight: int = 1) -> Iterator[OnToken]:
        """Counts a request as `weight` requests while the block runs. Call the callback for each token; the first call
        ends the prefill."""
        ticket = object()
        started_s = self._clock()
        self._waiting[ticket] = started_s, num_tokens
        self._count(+weight)

        def on_token(prefill_s: float | None = None) -> None:
            if self._waiting.pop(ticket, None) is None:
                return

            self._num_decoding += weight
            now = self._clock()
            # Requests wait at the same time. Counting that time once keeps the queue out of the prefill throughput.
            busy_s = now - max(started_s, self._last_prefill_s)
            if prefill_s is None:
                prefill_s = busy_s
            wait_s = max(0.0, now - started_s - prefill_s)
            self._prefills.append(_Prefill(ended_s=now, wait_s=wait_s, busy_s=busy_s, num_tokens=num_tokens))
            self._last_prefill_s = now

        try:
            yield on_token
        finally:
            if self._waiting.pop(ticket, None) is None:  # one that left the queue says nothing of the throughput
                self._num_decoding -= weight
                self._num_finished += weight
            self._count(-weight)

    def report(self, kv_cache_usage: float | None = None) -> dict[str, float]:
        """Returns the replica's load, and starts the next reporting interval. A value that is unknown is 0.

        - `requests`: the time average since the last report, so that short requests count too.
        - `finished_per_s`: the rate at which requests with a token ended in that time.
        - `decoding`, `kv_cache_usage`: the requests that have a token, and the engine's share of its cache in use.
        - `waiting_tokens`: the prompt tokens that wait behind another prompt.
        - `tokens_per_s`, `tokens_per_request`: the throughput and mean prompt length of the latest prefills.
        - `first_token_s`: the recent mean TTFT without the own prefill, or the longest ongoing wait if that is longer.
        """
        now = self._count(0)
        mean_requests = float(self._num_requests)
        finished_per_s = 0.0
        if now > self._reported_s:
            mean_requests = self._request_s / (now - self._reported_s)
            finished_per_s = self._num_finished / (now - self._reported_s)
        self._reported_s = now
        self._request_s = 0.0
        self._num_finished = 0

        num_prefilled = sum(prefill.num_tokens for prefill in self._prefills)
        busy_s = sum(prefill.busy_s for prefill in self._prefills)

        # The oldest prompt is being prefilled, which another replica would not do faster.
        queued = list(islice(self._waiting.values(), 1, None))
        recent_waits_s = [prefill.wait_s for prefill in self._prefills if now - prefill.ended_s <= RECENT_S]
        mean_wait_s = sum(recent_waits_s) / len(recent_waits_s) if recent_waits_s else 0.0
        # Without this, a replica that is too busy to produce any first token would look fast.
        ongoing_wait_s = now - queued[0][0] if queued else 0.0

        return {
            "requests": mean_requests,
            "finished_per_s": finished_per_s,
            "decoding": float(self._num_decoding),
            "kv_cache_usage": kv_cache_usage or 0.0,
            "waiting_tokens": float(sum(num_tokens for _, num_tokens in queued)),
            "tokens_per_s": num_prefilled / busy_s if busy_s > 0 else 0.0,
            "tokens_per_request": num_prefilled / len(self._prefills) if self._prefills else 0.0,
            "first_token_s": max(mean_wait_s, ongoing_wait_s),
        }

    def _count(self, change: int) -> float:
        """Adds `change` to the number of requests and returns the current time."""
        now = self._clock()
        self._request_s += self._num_requests * (now - self._counted_s)
        self._counted_s = now
        self._num_requests += change
        return now
