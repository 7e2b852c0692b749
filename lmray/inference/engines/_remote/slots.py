"""Admission of requests to a server that cannot batch all of them together."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field


@dataclass(eq=False)
class Slot:
    id: int
    owner: tuple[Hashable, str] | None = None
    """Adapter and cache salt of what is in its KV cache, if known. Only a request with the same ones may reuse it."""
    prompt_ids: tuple[int, ...] = ()


@dataclass(eq=False)
class _Waiter:
    adapter: Hashable
    cache_salt: str
    prompt_ids: tuple[int, ...]
    slot: Slot | None = None
    admitted: asyncio.Event = field(default_factory=asyncio.Event)


class SlotScheduler:
    """Assigns requests to the server's slots, on one event loop. `on_idle` is called between two turns.

    For a server that batches only requests of one adapter, or of one group that `adapter` stands for. So that none
    starves, adapters take turns in order of arrival: a turn begins with all waiting requests of its adapter, and takes
    new ones only while no other adapter waits.
    """

    def __init__(self, num_slots: int, on_idle: Callable[[], None]):
        self._num_slots = num_slots
        self._on_idle = on_idle
        self._free = [Slot(index) for index in range(num_slots)]
        """Least recently used first."""
        self._waiting: list[_Waiter] = []
        self._adapter: Hashable = None

    @asynccontextmanager
    async def acquire(self, adapter: Hashable, cache_salt: str, prompt_ids: tuple[int, ...]) -> AsyncIterator[Slot]:
        """Waits for a slot, and holds it during the block. Its `owner` is None unless its KV cache may be reused."""
        waiter = _Waiter(adapter, cache_salt, prompt_ids)
        self._waiting.append(waiter)
        try:
            self.schedule()
            await waiter.admitted.wait()
            assert waiter.slot is not None
            yield waiter.slot
        finally:
            if waiter.slot is None:
                self._waiting.remove(waiter)
            else:
                self._free.append(waiter.slot)
            self.schedule()

    def schedule(self) -> None:
        """Admits the requests that may run now."""
        if len(self._free) == self._num_slots:
            self._on_idle()
            self._adapter = self._waiting[0].adapter if self._waiting else None
            for waiter in [other for other in self._waiting if other.adapter == self._adapter][: self._num_slots]:
                self._admit(waiter)
        while self._free and self._waiting and self._waiting[0].adapter == self._adapter:
            self._admit(self._waiting[0])

    def _admit(self, waiter: _Waiter) -> None:
        owner = (waiter.adapter, waiter.cache_salt)
        ids = waiter.prompt_ids
        slot = max(self._free, key=lambda free: _count_common(free.prompt_ids, ids) if free.owner == owner else 0)
        slot.owner = owner if slot.owner == owner else None
        slot.prompt_ids = ids
        self._free.remove(slot)
        self._waiting.remove(waiter)
        waiter.slot = slot
        waiter.admitted.set()


def _count_common(first: tuple[int, ...], second: tuple[int, ...]) -> int:
    pairs = enumerate(zip(first, second, strict=False))
    return next((index for index, (one, other) in pairs if one != other), min(len(first), len(second)))
