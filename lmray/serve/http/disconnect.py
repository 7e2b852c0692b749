"""Merges the completion streams of an HTTP request, and cancels them when the client disconnects or time runs out."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Collection, Sequence
from contextlib import aclosing
from itertools import islice
from typing import TypeVar

from fastapi import Request

from lmray.serve.protocol.failures import HttpError, error_body

T = TypeVar("T")
_CLOSING: set[asyncio.Future[None]] = set()
"""Strong references to cleanup tasks; the event loop holds only weak ones."""


class ClientDisconnectedError(Exception):
    """The client closed the connection."""


async def merge_streams(
    http: Request,
    streams: Sequence[AsyncGenerator[T, None]],
    *,
    max_concurrent: int | None = None,
    timeout_s: float = math.inf,
) -> AsyncGenerator[tuple[int, T], None]:
    """Yields the items of `streams` as they arrive, each with its stream's index, and closes all streams at the end.

    Raises ClientDisconnectedError once the client disconnects, and HttpError (504) `timeout_s` after the first read.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    disconnect = asyncio.ensure_future(_wait_for_disconnect(http))
    queued = iter(range(len(streams)))
    reads = {asyncio.ensure_future(_next(streams[index])): index for index in islice(queued, max_concurrent)}
    done: list[asyncio.Task[T]] = []
    try:
        while reads:
            if not done:
                left_s = None if timeout_s == math.inf else max(0.0, deadline_s - loop.time())
                await asyncio.wait({disconnect, *reads}, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                done = sorted((read for read in reads if read.done()), key=reads.__getitem__)
            if disconnect.done():  # even if an item is ready: items may arrive without a pause
                raise ClientDisconnectedError
            if not done or loop.time() > deadline_s:
                message = f"the response was not complete after {timeout_s:g} s"
                raise HttpError(504, error_body(message, kind="server_error", code="timeout"))
            read = done.pop(0)
            index = reads.pop(read)
            if isinstance(read.exception(), StopAsyncIteration):
                index = next(queued, None)
            else:
                yield index, read.result()
            if index is not None:
                reads[asyncio.ensure_future(_next(streams[index]))] = index
    finally:  # in its own task: after a disconnect, the server cancels this one at every `await`
        closing = asyncio.ensure_future(_close([disconnect, *reads], streams))
        _CLOSING.add(closing)
        closing.add_done_callback(_CLOSING.discard)
        await asyncio.shield(closing)


async def await_unless_disconnected(http: Request, work: Awaitable[T]) -> T:
    """Awaits `work`. Raises ClientDisconnectedError once the client disconnects."""

    async def as_stream() -> AsyncGenerator[T, None]:
        yield await work

    async with aclosing(merge_streams(http, [as_stream()])) as results:
        return (await anext(results))[1]


async def _close(tasks: Collection[asyncio.Future], streams: Sequence[AsyncGenerator]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    for stream in streams:
        await stream.aclose()


async def _wait_for_disconnect(http: Request) -> None:
    """The body must have been read already."""
    while (await http.receive())["type"] != "http.disconnect":
        pass


async def _next(stream: AsyncGenerator[T, None]) -> T:
    return await anext(stream)
