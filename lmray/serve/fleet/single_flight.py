"""Single-flight cache: concurrent callers share one slow call."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from lmray.errors import LmrayError, RemoteError

T = TypeVar("T")
TTL_S = 1.0
"""Time to live of a result, from the start of its call."""
MAX_WAIT_S = 1.0
"""Longest wait for a call; after it, callers get the previous result."""


class SingleFlightCache(Generic[T]):
    """Caches the last result of `fetch`, with at most one call in flight."""

    def __init__(self, fetch: Callable[[], Awaitable[T]], *, clock: Callable[[], float] = time.monotonic):
        """`fetch` may raise LmrayError."""
        self._fetch = fetch
        self._clock = clock
        self._started_s = float("-inf")
        self._task: asyncio.Task[None] | None = None
        self._result: T | LmrayError = RemoteError("endpoint", "no replica has responded yet", hint="retry shortly")

    async def get(self) -> T:
        """Returns the last call's result or raises its error."""
        if self._task is None or (self._task.done() and self._clock() - self._started_s >= TTL_S):
            self._started_s = self._clock()
            self._task = asyncio.create_task(self._refresh())
        done, _ = await asyncio.wait({self._task}, timeout=MAX_WAIT_S)
        for task in done:
            task.result()
        if isinstance(self._result, LmrayError):
            raise self._result.with_traceback(None)
        return self._result

    async def _refresh(self) -> None:
        try:
            self._result = await self._fetch()
        except LmrayError as error:
            self._result = error
