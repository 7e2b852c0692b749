"""Token coalescing: a message between processes costs as much for one token as for ten."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Generic, TypeVar

from lmray.inference.engines.base import TokenEvent

T = TypeVar("T")


class CoalescingBuffer(Generic[T]):
    """Buffer that a background task fills from `items`. Closing it closes `items`."""

    def __init__(
        self,
        items: AsyncGenerator[T, None],
        interval_s: float,
        *,
        first_hold_s: float = 0.0,
        clock: Callable[[], float] = time.perf_counter,
    ):
        self._buffer: list[T] = []
        self._interval_s = interval_s
        self._first_hold_s = first_hold_s
        self._clock = clock
        self._is_first = True
        self.first_item_s: float | None = None
        """The time at which the first item arrived."""
        self.last_item_s = 0.0
        """The time at which the latest item arrived."""

        self._changed = asyncio.Event()
        self._awaits_item = False
        self._filling = asyncio.ensure_future(self._fill(items))
        self._filling.add_done_callback(lambda _: self._changed.set())

    async def drain(self) -> list[T]:
        """Returns the buffered items: the first after `first_hold_s`, later ones after `interval_s`, and all as soon as
        `items` ends.

        Once all items are drained, returns an empty list or raises the error of `items`.
        """
        if self._is_first:
            self._is_first = False
            await self._wait_for_item()
            await self._wait_for_end(self._first_hold_s)
        else:
            await self._wait_for_end(self._interval_s)
            await self._wait_for_item()

        batch = self._buffer
        self._buffer = []
        if not batch:
            await self._filling
        return batch

    async def aclose(self) -> None:
        if self._filling.cancel():
            await asyncio.gather(self._filling, return_exceptions=True)
        elif not self._filling.cancelled():
            self._filling.exception()  # or asyncio logs it

    async def _wait_for_item(self) -> None:
        self._awaits_item = True
        while not self._buffer and not self._filling.done():
            self._changed.clear()
            await self._changed.wait()
        self._awaits_item = False

    async def _wait_for_end(self, timeout_s: float) -> None:
        if timeout_s <= 0 or self._filling.done():
            return

        self._changed.clear()
        timer = None
        if timeout_s != math.inf:
            timer = asyncio.get_running_loop().call_later(timeout_s, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            if timer is not None:
                timer.cancel()

    async def _fill(self, items: AsyncGenerator[T, None]) -> None:
        async with aclosing(items):
            async for item in items:
                self._buffer.append(item)
                self.last_item_s = self._clock()
                if self.first_item_s is None:
                    self.first_item_s = self.last_item_s
                if self._awaits_item:
                    self._changed.set()


async def coalesce_events(
    events: AsyncGenerator[TokenEvent, None],
    interval_s: float,
    *,
    first_hold_s: float = 0.0,
    version: str | None = None,
    clock: Callable[[], float] = time.perf_counter,
) -> AsyncGenerator[list[TokenEvent], None]:
    """A replica's messages for `events`, at the times of `CoalescingBuffer.drain`. Closing it closes `events`.

    Each is a single event, unless `interval_s` is 0 or there are log-probabilities. The first has `version`. Latencies
    are measured here, since the gateway sees only when messages arrive.
    """
    previous_s: float | None = None
    async with aclosing(CoalescingBuffer(events, interval_s, first_hold_s=first_hold_s, clock=clock)) as buffer:
        while batch := await buffer.drain():
            assert buffer.first_item_s is not None
            is_first = previous_s is None

            # The mean, because an engine may send several tokens at once: one long gap, and then none.
            start_s = buffer.first_item_s if previous_s is None else previous_s
            inter_token_s = (buffer.last_item_s - start_s) / max(1, len(batch) - is_first)
            previous_s = buffer.last_item_s

            if interval_s > 0 and batch[0].logprob is None and batch[0].prompt_logprobs is None:
                message = [_join_events(batch, inter_token_s)]
            else:
                message = [replace(event, inter_token_s=inter_token_s) for event in batch]
            if is_first:
                message[0] = replace(message[0], version=version, held_s=clock() - buffer.first_item_s)
            yield message


def _join_events(events: Sequence[TokenEvent], inter_token_s: float) -> TokenEvent:
    """One event for `events`, which have no log-probabilities."""
    last = events[-1]
    return TokenEvent(
        last.request_id,
        last.token_id,
        last.finish_reason,
        prefill_s=events[0].prefill_s,
        inter_token_s=inter_token_s,
        outputs=last.outputs,
        earlier_ids=tuple([event.token_id for event in events[:-1] if event.token_id is not None]),
        num_cached_tokens=max([event.num_cached_tokens for event in events]),
    )
