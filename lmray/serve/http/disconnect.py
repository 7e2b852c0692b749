"""Merges the completion streams of an HTTP request, and cancels them when the client disconnects or time runs out."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Sequence
from typing import Generic, TypeVar

from fastapi import Request

from lmray.inference.protocol.failures import HttpError, error_body

T = TypeVar("T")
MAX_READ_AHEAD = 64
"""Items that wait for the client before the streams pause."""
_CLOSING: set[asyncio.Future[None]] = set()
"""Strong references to cleanup tasks; the event loop holds only weak ones."""


class ClientDisconnectedError(Exception):
    """The client closed the connection."""


class MergedStreams(Generic[T]):
    """The items of `streams` as they arrive, each with its stream's index. All streams are closed at the end.

    Raises ClientDisconnectedError once the client disconnects, and HttpError (504) `timeout_s` after the first read.
    `get_allowance_s` may then, given that timeout, extend it once.
    Tasks read the streams into a buffer, so that items that arrive together cost one turn of the event loop.
    """

    def __init__(
        self,
        http: Request,
        streams: Sequence[AsyncGenerator[T, None]],
        num_readers: int,
        timeout_s: float,
        get_allowance_s: Callable[[float], float] | None = None,
    ):
        self._http = http
        self._streams = streams
        self._timeout_s = timeout_s
        self._get_allowance_s = get_allowance_s
        self._num_readers = num_readers
        self._buffer: deque[tuple[int, T] | asyncio.Task[None]] = deque()
        """Items, and after its last item each reader that has ended."""
        self._has_items = asyncio.Event()
        self._has_room = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._error: Exception | None = None
        self._is_closed = False

    def __aiter__(self) -> MergedStreams[T]:
        return self

    async def __anext__(self) -> tuple[int, T]:
        try:
            while self._num_readers and not self._is_closed:
                if not self._tasks:
                    self._start()
                if self._error is not None:  # even if an item is ready: items may arrive without a pause
                    raise self._error
                if not self._buffer:
                    self._has_items.clear()
                    self._has_room.set()
                    await self._has_items.wait()
                elif isinstance(item := self._buffer.popleft(), tuple):
                    return item
                else:
                    self._num_readers -= 1
                    item.result()
            raise StopAsyncIteration
        except BaseException:
            await self.aclose()
            raise

    @property
    def is_ready(self) -> bool:
        """Whether the next item, or the end, has arrived."""
        return bool(self._buffer) and (isinstance(self._buffer[0], tuple) or self._num_readers == 1)

    async def aclose(self) -> None:
        """Closes in a task of its own: after a disconnect, the server cancels the caller at every `await`."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        closing = asyncio.ensure_future(_close(self._tasks, self._streams))
        # Reference cycles would keep the request in memory.
        self._tasks = []
        self._streams = ()
        self._error = None
        self._buffer.clear()
        _CLOSING.add(closing)
        closing.add_done_callback(_CLOSING.discard)
        await asyncio.shield(closing)

    def _start(self) -> None:
        loop = asyncio.get_running_loop()
        queued = enumerate(self._streams)
        readers = [loop.create_task(self._read(queued)) for _ in range(self._num_readers)]
        for reader in readers:
            reader.add_done_callback(self._put)
        self._tasks = [loop.create_task(self._watch_client()), *readers]
        if self._timeout_s != math.inf:
            self._timer = loop.call_later(self._timeout_s, self._extend_timeout)

    async def _read(self, queued: Iterator[tuple[int, AsyncGenerator[T, None]]]) -> None:
        for index, stream in queued:
            async for item in stream:
                self._put((index, item))
                if len(self._buffer) >= MAX_READ_AHEAD:
                    self._has_room.clear()
                    await self._has_room.wait()

    def _put(self, item: tuple[int, T] | asyncio.Task[None]) -> None:
        self._buffer.append(item)
        self._has_items.set()

    async def _watch_client(self) -> None:
        try:
            await _wait_for_disconnect(self._http)
        finally:
            self._fail(ClientDisconnectedError())

    def _extend_timeout(self) -> None:
        if self._get_allowance_s is None or not (allowance_s := self._get_allowance_s(self._timeout_s)):
            self._time_out()
            return
        self._timeout_s += allowance_s
        self._timer = asyncio.get_running_loop().call_later(allowance_s, self._time_out)

    def _time_out(self) -> None:
        message = f"the response was not complete after {self._timeout_s:g} s"
        self._fail(HttpError(504, error_body(message, kind="server_error", code="timeout")))

    def _fail(self, error: Exception) -> None:
        if not self._is_closed:
            self._error = self._error or error
            self._has_items.set()


def merge_streams(
    http: Request,
    streams: Sequence[AsyncGenerator[T, None]],
    *,
    max_concurrent: int | None = None,
    timeout_s: float = math.inf,
    get_allowance_s: Callable[[float], float] | None = None,
) -> MergedStreams[T]:
    """Merges `streams`, of which the first `max_concurrent` that have not ended are read at a time."""
    return MergedStreams(http, streams, min(len(streams), max_concurrent or len(streams)), timeout_s, get_allowance_s)


async def await_unless_disconnected(http: Request, work: Awaitable[T]) -> T:
    """Awaits `work`. Raises ClientDisconnectedError once the client disconnects."""
    disconnect = asyncio.ensure_future(_wait_for_disconnect(http))
    result = asyncio.ensure_future(work)
    try:
        await asyncio.wait((disconnect, result), return_when=asyncio.FIRST_COMPLETED)
        if disconnect.done():
            raise ClientDisconnectedError
        return result.result()
    finally:
        for future in (disconnect, result):
            if not future.cancel() and not future.cancelled():
                future.exception()  # or asyncio logs it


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
