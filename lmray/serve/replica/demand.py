"""Load statistics of one replica, for `lmray.scheduling.autoscaling`."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

NUM_RECENT = 32
"""Number of recent requests in the timing statistics."""
RECENT_S = 30.0


class ReplicaLoad:
    """Tracks running requests, prompts that await prefill, and recent TTFTs."""

    def __init__(self, clock: Callable[[], float] = time.monotonic):
        self._clock = clock
        self._waiting: dict[object, tuple[float, int]] = {}
        self._prefills: deque[tuple[float, float, float, int]] = deque(maxlen=NUM_RECENT)
        """Per request: time of the first token, TTFT, prefill time, prompt tokens."""
        self._last_prefill_s = float("-inf")
        self._num_requests, self._request_s = 0, 0.0
        self._reported_s = self._counted_s = clock()

    @contextmanager
    def track_request(self, num_tokens: int) -> Iterator[Callable[[], None]]:
        """Counts a request while the block runs. Call the callback for each token; the first call ends the prefill."""
        ticket, started_s = object(), self._clock()
        self._waiting[ticket] = started_s, num_tokens
        self._count(+1)

        def on_token() -> None:
            if self._waiting.pop(ticket, None) is not None:
                now = self._clock()
                self._prefills.append((now, now - started_s, now - max(started_s, self._last_prefill_s), num_tokens))
                self._last_prefill_s = now

        try:
            yield on_token
        finally:
            self._waiting.pop(ticket, None)
            self._count(-1)

    def report(self) -> dict[str, float]:
        """`requests` (time average since the last report, so that short ones count too), `waiting_tokens`,
        `tokens_per_s` (prefill throughput), `tokens_per_request`, `first_token_s` (the recent mean, or the longest
        ongoing wait); 0 if unknown."""
        now = self._count(0)
        requests = self._request_s / (now - self._reported_s) if now > self._reported_s else float(self._num_requests)
        self._reported_s, self._request_s = now, 0.0
        recent = [entry for entry in self._prefills if now - entry[0] <= RECENT_S]
        tokens = sum(entry[3] for entry in self._prefills)
        busy_s = sum(entry[2] for entry in self._prefills)
        waits = [now - started_s for started_s, _ in self._waiting.values()]
        mean = sum(entry[1] for entry in recent) / len(recent) if recent else 0.0
        return {
            "requests": requests,
            "waiting_tokens": float(sum(num_tokens for _, num_tokens in self._waiting.values())),
            "tokens_per_s": tokens / busy_s if busy_s > 0 else 0.0,
            "tokens_per_request": tokens / len(self._prefills) if self._prefills else 0.0,
            "first_token_s": max([mean, *waits]),
        }

    def _count(self, change: int) -> float:
        """Adds `change` to the number of requests and returns the current time."""
        now = self._clock()
        self._request_s += self._num_requests * (now - self._counted_s)
        self._counted_s, self._num_requests = now, self._num_requests + change
        return now
