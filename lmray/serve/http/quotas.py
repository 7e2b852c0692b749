"""Rate limits per API key: requests per minute, concurrent requests, tokens per minute and per day.

Usage is held in the gateway's memory, so a restart resets it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from lmray.serve.keys import ApiKey
from lmray.serve.protocol.failures import HttpError, RequestError, error_body

MINUTE_S, DAY_S = 60.0, 86_400.0
_SLOTS = 60


class SlidingWindow:
    """A sliding-window sum over the last `span_s` seconds, in 60 slots."""

    def __init__(self, limit: int, span_s: float):
        self.limit, self._span_s = limit, span_s
        self._slot_s = span_s / _SLOTS
        self._slots: deque[tuple[int, int]] = deque()

    def add(self, now_s: float, amount: int) -> None:
        slot = int(now_s // self._slot_s)
        if self._slots and self._slots[-1][0] == slot:
            amount += self._slots.pop()[1]
        self._slots.append((slot, amount))

    def wait_s(self, now_s: float, amount: int = 1) -> float:
        """Seconds until `amount`, which must not exceed the limit, fits; 0 if it fits now."""
        while self._slots and self._expires_s(self._slots[0][0]) <= now_s:
            self._slots.popleft()
        total = sum(amount for _, amount in self._slots)
        for slot, used in self._slots:
            if total + amount <= self.limit:
                break
            total -= used
            if total + amount <= self.limit:
                return self._expires_s(slot) - now_s
        return 0.0

    def _expires_s(self, slot: int) -> float:
        return (slot + 1) * self._slot_s + self._span_s


class RateLimiter:
    """The rate limiter of one key."""

    def __init__(self, key: ApiKey):
        self._running = 0
        self._requests: dict[str, SlidingWindow] = {}
        self._tokens: dict[str, SlidingWindow] = {}
        self.set_limits(key)

    def set_limits(self, key: ApiKey) -> None:
        """Applies the limits of `key`. Usage so far counts against a changed limit; a new limit starts at zero."""
        self._max_concurrent = key.max_concurrent_requests
        self._requests = _update_windows(self._requests, key, requests_per_minute=MINUTE_S)
        self._tokens = _update_windows(self._tokens, key, tokens_per_minute=MINUTE_S, tokens_per_day=DAY_S)

    def admit(self, now_s: float) -> None:
        """Admits a request. Raises HttpError (429) if a limit is reached."""
        if self._max_concurrent is not None and self._running >= self._max_concurrent:
            raise _rate_limit_error("max_concurrent_requests", self._max_concurrent, 1.0)
        for name, window in {**self._requests, **self._tokens}.items():
            if (wait_s := window.wait_s(now_s)) > 0:
                raise _rate_limit_error(name, window.limit, wait_s)
        self._running += 1
        for window in self._requests.values():
            window.add(now_s, 1)

    def charge_prompt(self, now_s: float, num_tokens: int) -> None:
        """Raises HttpError (429) if too few tokens are left, RequestError if the prompt alone exceeds a limit."""
        for name, window in self._tokens.items():
            if num_tokens > window.limit:
                allowed = f"{window.limit}, this key's {name}"
                raise RequestError(None, f"has a prompt of {num_tokens} tokens", allowed=allowed)
            if (wait_s := window.wait_s(now_s, num_tokens)) > 0:
                raise _rate_limit_error(name, window.limit, wait_s)
        for window in self._tokens.values():
            window.add(now_s, num_tokens)

    def release(self, now_s: float, num_tokens: int) -> None:
        """Ends a request and charges its `num_tokens` completion tokens."""
        self._running -= 1
        for window in self._tokens.values():
            window.add(now_s, num_tokens)


class RateLimiters:
    """The rate limiters of all keys, by name, so that usage survives a reload of the keys file and key rotation."""

    def __init__(self, keys: tuple[ApiKey, ...], clock: Callable[[], float]):
        self._limiters, self._clock = {key.name: RateLimiter(key) for key in keys}, clock

    @contextmanager
    def admit(self, key: ApiKey | None, num_completion_tokens: Callable[[], int]) -> Iterator[Callable[[int], None]]:
        """Admits a request of `key` and charges `num_completion_tokens()` at its end. Gives a callback that charges the
        prompt tokens. Raises as `RateLimiter.admit`; the callback as `RateLimiter.charge_prompt`."""
        if key is None:
            yield lambda num_tokens: None
            return
        if key.name not in self._limiters:
            self._limiters[key.name] = RateLimiter(key)
        limiter = self._limiters[key.name]
        limiter.set_limits(key)
        limiter.admit(self._clock())
        try:
            yield lambda num_tokens: limiter.charge_prompt(self._clock(), num_tokens)
        finally:
            limiter.release(self._clock(), num_completion_tokens())


def _update_windows(windows: dict[str, SlidingWindow], key: ApiKey, **spans_s: float) -> dict[str, SlidingWindow]:
    """A window for each limit among `spans_s` that `key` has, reusing those in `windows`."""
    updated = {}
    for name, span_s in spans_s.items():
        if (limit := getattr(key, name)) is not None:
            updated[name] = windows.get(name) or SlidingWindow(limit, span_s)
            updated[name].limit = limit
    return updated


def _rate_limit_error(name: str, limit: int, wait_s: float) -> HttpError:
    message = f"rate limit exceeded: this key's {name} ({limit})"
    body = error_body(message, kind="rate_limit_error", code="rate_limit_exceeded", param=None)
    return HttpError(429, body, {"Retry-After": str(max(1, math.ceil(wait_s)))})
