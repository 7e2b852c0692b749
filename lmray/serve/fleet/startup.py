"""Fails the requests for a model whose replicas do not start. Ray Serve would queue them while it retries, for ever."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from lmray.errors import RemoteError
from lmray.serve.fleet.single_flight import SingleFlightCache

CHECK_INTERVAL_S = 2.0
"""Time that a request waits before the replicas' state is read."""


class StartupWatch:
    """Watches the waits for one model's replicas. Their state is read only while a request waits long, or after
    a failure."""

    def __init__(self, has_failed: Callable[[], Awaitable[bool]], *, clock: Callable[[], float] = time.monotonic):
        """`has_failed`: whether no replica runs, and the last ones failed to start. It must not raise."""
        self._has_failed = has_failed
        self._waits: set[asyncio.Timeout] = set()
        self._is_failed = False
        self._reads = SingleFlightCache(self._read_state, clock=clock)
        self._task: asyncio.Task[None] | None = None

    async def check(self) -> None:
        """Raises RemoteError if the replicas have failed."""
        with suppress(RemoteError):  # the first read is slow
            await self._reads.get()
        if self._is_failed:
            raise make_start_error()

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Cancels the block, which waits for a replica, and raises RemoteError, once the replicas have failed."""
        if self._is_failed:
            await self.check()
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
                raise make_start_error() from None
            raise

    async def _watch(self) -> None:
        while self._waits:
            earlier = set(self._waits)
            await asyncio.sleep(CHECK_INTERVAL_S)
            if earlier & self._waits:
                await self._read_state()

    async def _read_state(self) -> None:
        """Ends all waits if the replicas have failed."""
        self._is_failed = await self._has_failed()
        if self._is_failed:
            now = asyncio.get_running_loop().time()
            while self._waits:
                self._waits.pop().reschedule(now)


def make_start_error() -> RemoteError:
    """Clients see its text, so it leaves the cause to the operator."""
    return RemoteError("endpoint", "the model's replicas failed to start; `lmray endpoints status` says why")
