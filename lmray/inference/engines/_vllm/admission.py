"""Admission of requests to vLLM, whose batch holds at most `max_loras` adapters.

vLLM's scheduler skips a request for a further adapter, and keeps admitting the requests of the running adapters. Under
steady traffic that request never runs. So the server is never sent more adapters than it can batch.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field


@dataclass(eq=False)
class _Waiter:
    adapter: str | None
    admitted: asyncio.Event = field(default_factory=asyncio.Event)


class LoraAdmission:
    """Admits requests in order of arrival, on one event loop.

    While a request waits for a LoRA slot, later requests wait too, so that a running adapter drains. Two kinds of
    requests pass. The base model needs no slot. And an adapter that gets a slot takes all its waiting requests along,
    because in strict order a mix of many adapters would run in batches of little more than `max_loras` requests.
    """

    def __init__(self, max_batch_size: int, max_loras: int):
        self._max_batch_size = max_batch_size
        self._max_loras = max_loras
        self._waiting: list[_Waiter] = []
        self._num_running = 0
        self._running_by_adapter = Counter[str]()

    @asynccontextmanager
    async def acquire(self, adapter: str | None) -> AsyncIterator[None]:
        """Waits for a place in the batch, and holds the place during the block. None stands for the base model."""
        waiter = _Waiter(adapter)
        self._waiting.append(waiter)
        try:
            self._schedule()
            await waiter.admitted.wait()
            yield
        finally:
            # A request may be canceled after its admission and before it wakes up.
            if waiter.admitted.is_set():
                self._release(adapter)
            else:
                self._waiting.remove(waiter)
            self._schedule()

    def _schedule(self) -> None:
        admitted: list[_Waiter] = []
        starting: set[str] = set()
        is_slot_awaited = False
        for waiter in self._waiting:
            if self._num_running == self._max_batch_size:
                break

            adapter = waiter.adapter
            if adapter is not None:
                needs_slot = adapter not in self._running_by_adapter
                if needs_slot and len(self._running_by_adapter) == self._max_loras:
                    is_slot_awaited = True
                if is_slot_awaited and adapter not in starting:
                    continue
                if needs_slot:
                    starting.add(adapter)
                self._running_by_adapter[adapter] += 1

            self._num_running += 1
            admitted.append(waiter)

        for waiter in admitted:
            self._waiting.remove(waiter)
            waiter.admitted.set()

    def _release(self, adapter: str | None) -> None:
        self._num_running -= 1
        if adapter is not None:
            self._running_by_adapter[adapter] -= 1
            if not self._running_by_adapter[adapter]:
                del self._running_by_adapter[adapter]
