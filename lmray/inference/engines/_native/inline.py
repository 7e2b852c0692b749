"""Steps an engine core on the caller's event loop, for a model that the calling thread also trains or evaluates."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import TypeVar

from lmray.errors import LmrayError
from lmray.inference.engines._gather import Workload
from lmray.inference.engines._native.core import EngineCore
from lmray.inference.engines.base import Request, TokenEvent, check_request

T = TypeVar("T")
IDLE_POLL_S = 0.5
YIELD_S = 0.001
"""The pause after a step, in which the requests that its results lead to can arrive."""


@dataclass
class _Completion:
    done: asyncio.Future[list[TokenEvent]]
    events: list[TokenEvent] = field(default_factory=list)


class InlineEngine:
    """Continuous batching of requests that arrive while others run. All of them use `adapter`."""

    def __init__(self, core: EngineCore, adapter: str | None):
        self._core = core
        self._adapter = adapter
        self._completions: dict[str, _Completion] = {}
        self._waiting: list[Request] = []
        self._prefilled = set[tuple[int, ...]]()
        """The prompts of waiting requests that an earlier step has admitted once."""
        self._has_stepped = False
        self._has_work = asyncio.Event()

    async def run(self, workload: Workload[T], poll: Callable[[], None]) -> T:
        """The result of `workload`. `poll` is called before each step and while there is none, and may raise."""
        task = asyncio.ensure_future(workload(self._complete))
        task.add_done_callback(lambda _: self._has_work.set())
        try:
            while not task.done():
                poll()
                if self._waiting or self._core.has_unfinished_requests:
                    self._step()
                    await asyncio.sleep(YIELD_S)
                else:
                    await self._wait_for_work()
            return task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _wait_for_work(self) -> None:
        self._has_work.clear()
        timer = asyncio.get_running_loop().call_later(IDLE_POLL_S, self._has_work.set)
        await self._has_work.wait()
        timer.cancel()

    async def _complete(self, request: Request) -> list[TokenEvent]:
        request = replace(request, adapter=self._adapter)
        check_request(request, self._core.capabilities, self._core.adapters.handles)
        completion = _Completion(asyncio.get_running_loop().create_future())
        self._completions[request.id] = completion
        self._waiting.append(request)
        self._has_work.set()
        return await completion.done

    def _step(self) -> None:
        self._admit()
        for request_id, output in self._core.step():
            if isinstance(output, LmrayError):
                raise output
            completion = self._completions[request_id]
            completion.events.append(output)
            if output.finish_reason is not None and not self._completions.pop(request_id).done.cancelled():
                completion.done.set_result(completion.events)

    def _admit(self) -> None:
        """Requests that are prefilled in one step cannot share blocks. So the very first goes alone, as the others
        start with the same tools, and a repeated prompt follows its first request."""
        if not self._has_stepped:
            self._has_stepped = True
            self._core.add(self._waiting.pop(0))
            return

        waiting = self._waiting
        self._waiting = []
        new_prompts = set[tuple[int, ...]]()
        for request in waiting:
            if request.prompt_ids in new_prompts:
                self._waiting.append(request)
            else:
                self._core.add(request)
                if request.prompt_ids not in self._prefilled:
                    new_prompts.add(request.prompt_ids)
        self._prefilled = {request.prompt_ids for request in self._waiting}
