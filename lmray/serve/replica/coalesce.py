"""Token coalescing: a message between processes costs as much for one token as for ten."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Generic, TypeVar

T = TypeVar("T")


class CoalescingBuffer(Generic[T]):
    """Buffer that a background task fills from `items`. Closing it closes `items`."""

    def __init__(self, items: AsyncGenerator[T, None], interval_s: float):
        self._buffer: list[T] = []
        self._interval_s = interval_s
        self._is_first = True
        self._changed = asyncio.Event()
        self._filling = asyncio.ensure_future(self._fill(items))
        self._filling.add_done_callback(lambda _: self._changed.set())

    async def drain(self) -> list[T]:
        """Returns the buffered items: the first at once, later ones after `interval_s` or when `items` ends.

        Once all items are drained, returns an empty list or raises the error of `items`.
        """
        if not self._is_first:
            await asyncio.wait({self._filling}, timeout=self._interval_s)
        self._is_first = False
        while not self._buffer and not self._filling.done():
            await self._changed.wait()
            self._changed.clear()
        batch = self._buffer
        self._buffer = []
        if not batch:
            await self._filling
        return batch

    async def aclose(self) -> None:
        self._filling.cancel()
        await asyncio.gather(self._filling, return_exceptions=True)

    async def _fill(self, items: AsyncGenerator[T, None]) -> None:
        async with aclosing(items):
            async for item in items:
                self._buffer.append(item)
                self._changed.set()
