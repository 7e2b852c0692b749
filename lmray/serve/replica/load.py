"""A replica's load, as it reports it to the autoscaling policy."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

NUM_RECENT = 32
"""Number of recent requests in the timing statistics."""
RECENT_S = 30.0
"""Age up to which a first token counts toward the mean time to first token (TTFT)."""


class _Prefill(NamedTuple):
    """The timing of one request up to its first token."""

    ended_s: float
    ttft_s: float
    busy_s: float
    """The part of `ttft_s` after the previous prefill ended."""
    num_tokens: int


class ReplicaLoad:
    """Tracks running requests, prompts that await prefill, and recent TTFTs."""

    def __init__(self, clock: Callable[[], float] = time.monotonic):
        self._clock = clock
        self._waiting: dict[object, tuple[float, int]] = {}
        """The start time and prompt tokens of each request that has no token yet."""
        self._prefills: deque[_Prefill] = deque(maxlen=NUM_RECENT)
        self._last_prefill_s = float("-inf")

        self._num_requests = 0
        self._request_s = 0.0
        """The integral of the number of requests over time, from `_reported_s` to `_counted_s`."""
        self._reported_s = clock()
        self._counted_s = self._reported_s

    @contextmanager
    def track_request(self, num_tokens: int) -> Iterator[Callable[[], None]]:
        """Counts a request while the block runs. Call the callback for each token; the first call ends the prefill."""
        ticket = object()
        started_s = self._clock()
        self._waiting[ticket] = started_s, num_tokens
        self._count(+1)

        def on_token() -> None:
            if self._waiting.pop(ticket, None) is None:
                return

            now = self._clock()
            # Requests wait at the same time. Counting that time once keeps the queue out of the prefill throughput.
            busy_s = now - max(started_s, self._last_prefill_s)
            self._prefills.append(_Prefill(ended_s=now, ttft_s=now - started_s, busy_s=busy_s, num_tokens=num_tokens))
            self._last_prefill_s = now

        try:
            yield on_token
        finally:
            self._waiting.pop(ticket, None)
            self._count(-1)

    def report(self) -> dict[str, float]:
        """Returns the replica's load, and starts the next reporting interval. A value that is unknown is 0.

        - `requests`: the time average since the last report, so that short requests count too.
        - `waiting_tokens`: the prompt tokens of the requests that have no token yet.
        - `tokens_per_s`, `tokens_per_request`: the throughput and mean prompt length of the latest prefills.
        - `first_token_s`: the recent mean TTFT, or the longest ongoing wait if that is longer.
        """
        now = self._count(0)
        if now > self._reported_s:
            mean_requests = self._request_s / (now - self._reported_s)
        else:
            mean_requests = float(self._num_requests)
        self._reported_s = now
        self._request_s = 0.0

        num_prefilled = sum(prefill.num_tokens for prefill in self._prefills)
        busy_s = sum(prefill.busy_s for prefill in self._prefills)

        recent_ttfts_s = [prefill.ttft_s for prefill in self._prefills if now - prefill.ended_s <= RECENT_S]
        mean_ttft_s = sum(recent_ttfts_s) / len(recent_ttfts_s) if recent_ttfts_s else 0.0
        # Without these, a replica that is too busy to produce any first token would look fast.
        waits_s = [now - started_s for started_s, _ in self._waiting.values()]

        return {
            "requests": mean_requests,
            "waiting_tokens": float(sum(num_tokens for _, num_tokens in self._waiting.values())),
            "tokens_per_s": num_prefilled / busy_s if busy_s > 0 else 0.0,
            "tokens_per_request": num_prefilled / len(self._prefills) if self._prefills else 0.0,
            "first_token_s": max([mean_ttft_s, *waits_s]),
        }

    def _count(self, change: int) -> float:
        """Adds `change` to the number of requests and returns the current time."""
        now = self._clock()
        self._request_s += self._num_requests * (now - self._counted_s)
        self._counted_s = now
        self._num_requests += change
        return now
