"""Fails the requests for a model whose replicas do not start. Ray Serve would queue them while it retries, for ever."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from lmray.errors import RemoteError

CHECK_INTERVAL_S = 2.0
"""Time that a request waits before the replicas' state is read, and for which a failure then holds."""


class StartupWatch:
    """Watches the waits for one model's replicas. Their state is read only while a request waits long."""

    def __init__(self, has_failed: Callable[[], Awaitable[bool]], *, clock: Callable[[], float] = time.monotonic):
        """`has_failed`: whether no replica runs, and the last ones failed to start. It must not raise."""
        self._has_failed = has_failed
        self._clock = clock
        self._waits: set[asyncio.Timeout] = set()
        self._failed_until_s = -math.inf
        self._task: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def guard(self) -> AsyncIterator[None]:
        """Cancels the block, which waits for a replica, and raises RemoteError, once the replicas have failed."""
        if self._clock() < self._failed_until_s:
            raise _make_error()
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
                raise _make_error() from None
            raise

    async def _watch(self) -> None:
        while self._waits:
            earlier = set(self._waits)
            await asyncio.sleep(CHECK_INTERVAL_S)
            if not earlier & self._waits or not await self._has_failed():
                continue

            self._failed_until_s = self._clock() + CHECK_INTERVAL_S
            now = asyncio.get_running_loop().time()
            while self._waits:
                self._waits.pop().reschedule(now)


def _make_error() -> RemoteError:
    """Clients see its text, so it leaves the cause to the operator."""
    return RemoteError("endpoint", "the model's replicas failed to start; `lmray endpoints status` says why")
