"""Fails the requests for a model whose replicas do not start, or are starved. Ray Serve would queue them for ever."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from lmray.errors import RemoteError
from lmray.inference.protocol.failures import StarvedError
from lmray.serve.fleet.single_flight import SingleFlightCache

CHECK_INTERVAL_S = 2.0
"""Time that a request waits before the replicas' state is read."""
STARVED_TTL_S = 5.0
"""How long a starvation counts while the next read is slow. A replica may have started since."""


class StartupWatch:
    """Watches the waits for one model's replicas. Their state is read only while a request waits long, or after
    a failure or a refusal."""

    def __init__(
        self,
        has_failed: Callable[[], Awaitable[bool]],
        *,
        clock: Callable[[], float] = time.monotonic,
        is_starved: Callable[[], bool] = lambda: False,
        refuses_when_starved: bool = False,
    ):
        """`has_failed`: whether no replica runs, and the last ones failed to start. It must not raise. `is_starved`:
        whether its last call found that all replicas wait for resources which nothing will free."""
        self._has_failed = has_failed
        self._clock = clock
        self._is_starved = is_starved
        self._refuses_when_starved = refuses_when_starved
        self._starved_until_s = -math.inf
        self._is_refusing = False
        """Whether the last read found a reason to end the waits."""
        self._waits: set[asyncio.Timeout] = set()
        self._is_failed = False
        self._make_error: Callable[[], RemoteError] = make_start_error
        """Makes the error of a wait that was ended."""
        self._reads = SingleFlightCache(self._read_state, clock=clock)
        self._task: asyncio.Task[None] | None = None

    async def check(self) -> None:
        """Raises RemoteError if the replicas have failed, and StarvedError if they are starved."""
        with suppress(RemoteError):  # the first read is slow
            await self._reads.get()
        if self._is_failed:
            raise make_start_error()
        if self._clock() < self._starved_until_s:
            raise StarvedError

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Cancels the block, which waits for a replica, and raises RemoteError, once the replicas have failed. With
        `refuses_when_starved`, likewise raises StarvedError."""
        if self._is_refusing:
            await self._check_refusal()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._watch())

        wait = asyncio.timeout(None)
        try:
            async with wait:
                self._waits.add(wait)
                try:
                    yield
                finally:
                    self._waits.discard(wait)
        except TimeoutError:
            if wait.expired():
                raise self._make_error() from None
            raise

    async def _check_refusal(self) -> None:
        try:
            await self.check()
        except StarvedError:
            if self._refuses_when_starved:
                raise

    async def _watch(self) -> None:
        while self._waits:
            earlier = set(self._waits)
            await asyncio.sleep(CHECK_INTERVAL_S)
            if earlier & self._waits:
                await self._read_state()

    async def _read_state(self) -> None:
        """Ends all waits if the replicas have failed, or are starved and that refuses requests."""
        self._is_failed = await self._has_failed()
        is_starved = self._is_starved()
        self._starved_until_s = self._clock() + STARVED_TTL_S if is_starved else -math.inf

        self._is_refusing = self._is_failed or (is_starved and self._refuses_when_starved)
        if self._is_refusing:
            self._make_error = make_start_error if self._is_failed else StarvedError
            now = asyncio.get_running_loop().time()
            while self._waits:
                self._waits.pop().reschedule(now)


def make_start_error() -> RemoteError:
    """Clients see its text, so it leaves the cause to the operator."""
    return RemoteError("endpoint", "the model's replicas failed to start; `lmray endpoints status` says why")
