"""Concurrent engine requests."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import aclosing
from dataclasses import replace
from typing import Any, TypeVar

from lmray.inference.engines.base import Engine, Request, TokenEvent

T = TypeVar("T")
CompleteFn = Callable[[Request], Awaitable[list[TokenEvent]]]
"""Runs a request to its end on one model, whose adapter it fills in."""
Workload = Callable[[CompleteFn], Coroutine[Any, Any, T]]
"""Sends requests that may depend on the results of earlier ones, as the turns of episodes do."""


async def complete_on(engine: Engine, adapter: str | None, request: Request) -> list[TokenEvent]:
    """With its first two arguments bound, a `CompleteFn`."""
    request = replace(request, adapter=adapter, is_streamed=False, stream_interval_s=math.inf)
    async with aclosing(engine.submit(request)) as events:
        return [event async for event in events]


async def gather_or_cancel(coroutines: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Like `asyncio.gather`, but cancels and awaits the other coroutines before raising an error."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
