"""Rate limits per API key: requests per minute, concurrent requests, tokens per minute and per day.

A key's usage is one document in the store, so it holds across gateways and restarts; `lmray.scheduling.rate_limits` has
the bound. A request waits for the store only if it is its key's first on this gateway, or would exceed the slack.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.scheduling.rate_limits import (
    Lease,
    SlidingWindow,
    compute_lease_target,
    compute_slack,
    drop_expired,
    grant_lease,
)
from lmray.serve.keys import ApiKey
from lmray.serve.shared import SharedDocument
from lmray.store.storage.store import Store

MINUTE_S = 60.0
DAY_S = 86_400.0
REQUEST_SPANS_S = {"requests_per_minute": MINUTE_S}
TOKEN_SPANS_S = {"tokens_per_minute": MINUTE_S, "tokens_per_day": DAY_S}
LEASE_WAIT_S = 2.0
"""Time that a request waits for another gateway to return concurrency; a holder syncs every second."""
HANDOVER_WRITES = 4
"""One gateway asks, another returns, and the first takes; a renewal may come between. Each write takes a turn."""
LEASE_POLL_S = 0.1
LEASE_IDLE_S = 10.0
"""Time for which a gateway keeps a lease that it does not need."""


class RateLimiter:
    """The rate limiter of one key, for one gateway."""

    def __init__(self, key: ApiKey):
        self.num_running = 0
        self._requests: dict[str, SlidingWindow] = {}
        self._tokens: dict[str, SlidingWindow] = {}
        self.set_limits(key)

    @property
    def windows(self) -> dict[str, SlidingWindow]:
        return self._requests | self._tokens

    def set_limits(self, key: ApiKey) -> None:
        """Applies the limits of `key`. Usage so far counts against a changed limit; a new limit starts at zero."""
        self.max_concurrent = key.max_concurrent_requests
        self._requests = _update_windows(self._requests, key, REQUEST_SPANS_S)
        self._tokens = _update_windows(self._tokens, key, TOKEN_SPANS_S)

    def has_capacity(self) -> bool:
        """Whether one more request may run."""
        return self.max_concurrent is None or self.num_running < self.max_concurrent

    def admit(self, now_s: float) -> None:
        """Admits a request. Raises HttpError (429) if a limit is reached."""
        for name, window in self.windows.items():
            if (wait_s := window.wait_s(now_s)) > 0:
                raise _rate_limit_error(name, window.limit, wait_s)
        if self.max_concurrent is not None and not self.has_capacity():
            raise _rate_limit_error("max_concurrent_requests", self.max_concurrent, 1.0)
        self.num_running += 1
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
        self.num_running -= 1
        for window in self._tokens.values():
            window.add(now_s, num_tokens)

    async def prepare_admit(self) -> None:
        """Waits until `admit` may decide; one gateway by itself always may."""

    async def prepare_charge(self) -> None:
        """Waits until `charge_prompt` may decide."""

    def publish(self) -> None:
        """Called after each decision and release."""


@dataclass
class KeyUsage:
    """The stored usage of one key."""

    windows: dict[str, dict[int, int]] = field(default_factory=dict)
    """Limit's name -> slot -> amount."""
    leases: dict[str, Lease] = field(default_factory=dict)
    """The lease that each gateway holds."""

    def add(self, amounts: Mapping[str, Counter[int]], now_s: float) -> None:
        for name, span_s in (REQUEST_SPANS_S | TOKEN_SPANS_S).items():
            if added := +amounts.get(name, Counter()):
                self.windows[name] = drop_expired(Counter(self.windows.get(name)) + added, span_s, now_s)


class SharedRateLimiter(RateLimiter, SharedDocument[KeyUsage]):
    """The rate limiter of one key, for one of several gateways."""

    def __init__(self, key: ApiKey, store: Store, endpoint: str, clock: Callable[[], float]):
        RateLimiter.__init__(self, key)
        SharedDocument.__init__(self, store, f"endpoints/{endpoint}/rate-limits/key-{key.name}.json", KeyUsage)
        self._clock = clock
        self._num_held = self._num_waiting = 0
        self._needed_s = -math.inf
        """The time at which this gateway last needed a lease."""

    @property
    def _slack(self) -> int:
        """Concurrent requests that need no lease."""
        return compute_slack(self.max_concurrent or 0)

    @property
    def _pool(self) -> int:
        return (self.max_concurrent or 0) - self._slack

    @property
    def _num_needed(self) -> int:
        return min(max(self.num_running + self._num_waiting - self._slack, 0), self._pool)

    def has_capacity(self) -> bool:
        is_leased = self.max_concurrent is None or self.num_running < self._slack + self._num_held
        return super().has_capacity() and (is_leased or self.is_offline)

    async def prepare_admit(self) -> None:
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        is_late = False
        while await self._catch_up(REQUEST_SPANS_S | TOKEN_SPANS_S) and not self.has_capacity():
            if is_late or self.num_running + self._num_waiting >= (self.max_concurrent or 0):
                return
            self._num_waiting += 1
            self._needed_s = self._clock()
            try:
                await self._ask_for_lease()
                if not self.has_capacity():
                    await asyncio.sleep(LEASE_POLL_S)
            finally:
                self._num_waiting -= 1
            is_late = loop.time() - started_s >= LEASE_WAIT_S + HANDOVER_WRITES * self._write_interval_s

    async def _ask_for_lease(self) -> None:
        """Syncs. A turn to write may be seconds away, so that wait also ends when a request here makes room."""
        if not self._write_interval_s:
            await self.sync()
            return

        syncing = asyncio.create_task(self.sync())
        try:
            while not syncing.done() and not self.has_capacity():
                await asyncio.wait({syncing}, timeout=LEASE_POLL_S)
        finally:
            syncing.cancel()  # only the wait ends; the write goes on

    async def prepare_charge(self) -> None:
        await self._catch_up(TOKEN_SPANS_S)

    async def _catch_up(self, names: Container[str]) -> bool:
        """Syncs until the windows of the limits `names` have slack left. Returns False as soon as one is full."""
        while True:
            windows = [window for name, window in self.windows.items() if name in names]
            if any(window.wait_s(self._clock()) for window in windows):
                return False
            if self.is_offline or all(window.has_synced and window.slack_used < 1 for window in windows):
                return True
            await self.wait_for_sync()

    def publish(self) -> None:
        windows = self.windows.values()
        lease = self.state.leases.get(self._writer)
        if self._num_needed:
            self._needed_s = self._clock()
        is_shrinking = (
            lease is not None and len(self.state.leases) > 1 and lease.needed - self._num_needed >= self._slack
        )
        if windows or lease is not None or self._num_needed:
            self.schedule_sync(now=is_shrinking or any(window.slack_used >= 0.5 for window in windows))

    async def close(self) -> None:
        self._needed_s = -math.inf
        await super().close()

    async def _exchange(self) -> None:
        now_s = self._clock()
        windows = self.windows
        written = {name: window.unsynced.copy() for name, window in windows.items()}
        pool = self._pool
        needed = self._num_needed
        target = self._compute_target(now_s)
        self._num_held = min(self._num_held, target)  # others may take the rest as soon as it is written

        def merge(usage: KeyUsage) -> None:
            usage.add(written, now_s)
            usage.leases = others = self._select_others(usage, now_s)
            if needed or target:
                usage.leases = others | {self._writer: grant_lease(pool, needed, target, others, now_s)}

        await self._update(merge)
        for name, window in windows.items():
            window.rebase(self.state.windows.get(name, {}), written[name])
        lease = self.state.leases.get(self._writer)
        self._num_held = lease.held if lease is not None else 0
        if lease is not None:  # to renew it, and to see whether another gateway needs a part
            self.schedule_sync(now=lease.held - self._compute_target(now_s) >= self._slack)

    def _compute_target(self, now_s: float) -> int:
        if not self._num_needed and now_s - self._needed_s > LEASE_IDLE_S:
            return 0
        return compute_lease_target(self._pool, self._num_needed, self._select_others(self.state, now_s))

    def _select_others(self, usage: KeyUsage, now_s: float) -> dict[str, Lease]:
        """The other gateways' leases that have not expired."""
        leases = usage.leases.items()
        return {gateway: lease for gateway, lease in leases if gateway != self._writer and lease.expires_s > now_s}


class RateLimiters:
    """The rate limiters of all keys, by name, so that usage survives a reload of the keys file and key rotation.

    With a `store`, they are shared by the gateways of `endpoint`. Nothing may then be awaited between `prepare_admit`
    and `admit`, or between `prepare_charge` and the charge.
    """

    def __init__(
        self,
        keys: tuple[ApiKey, ...],
        clock: Callable[[], float] = time.time,
        *,
        store: Store | None = None,
        endpoint: str = "",
    ):
        self._clock = clock
        self._store = store
        self._endpoint = endpoint
        self._limiters = {key.name: self._make_limiter(key) for key in keys}

    async def prepare_admit(self, key: ApiKey | None) -> None:
        if key is not None:
            await self._get_limiter(key).prepare_admit()

    async def prepare_charge(self, key: ApiKey | None) -> None:
        if key is not None:
            await self._limiters[key.name].prepare_charge()

    @contextmanager
    def admit(self, key: ApiKey | None, num_completion_tokens: Callable[[], int]) -> Iterator[Callable[[int], None]]:
        """Admits a request of `key` and charges `num_completion_tokens()` at its end. Gives a callback that charges the
        prompt tokens. Raises as `RateLimiter.admit`; the callback as `RateLimiter.charge_prompt`."""
        if key is None:
            yield lambda num_tokens: None
            return
        limiter = self._get_limiter(key)

        def charge_prompt(num_tokens: int) -> None:
            limiter.charge_prompt(self._clock(), num_tokens)
            limiter.publish()

        try:
            limiter.admit(self._clock())
        finally:
            limiter.publish()  # also after a 429, so that a gateway sees usage that an operator removed
        try:
            yield charge_prompt
        finally:
            limiter.release(self._clock(), num_completion_tokens())
            limiter.publish()

    def _get_limiter(self, key: ApiKey) -> RateLimiter:
        if key.name not in self._limiters:
            self._limiters[key.name] = self._make_limiter(key)
        limiter = self._limiters[key.name]
        limiter.set_limits(key)
        return limiter

    def _make_limiter(self, key: ApiKey) -> RateLimiter:
        if self._store is None:
            return RateLimiter(key)
        return SharedRateLimiter(key, self._store, self._endpoint, self._clock)


def _update_windows(
    windows: dict[str, SlidingWindow], key: ApiKey, spans_s: Mapping[str, float]
) -> dict[str, SlidingWindow]:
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
