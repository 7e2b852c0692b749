"""All answers to one HTTP request, made side by side."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import islice
from typing import Any, TypeVar

from lmray.engines.base import Request, TokenEvent
from lmray.errors import CapacityError, NoRoomError, RemoteError
from lmray.serve.http.request_stats import Account
from lmray.serve.protocol.completion import Answer, Backend, Piece

T = TypeVar("T")
RESEND_S = 0.25
"""So often an answer that found the endpoint full is asked for again, where others to the same request found room."""


@dataclass
class Siblings:
    """The answers to one HTTP request: it is refused where none of them finds room, and made to its end where one
    did."""

    num_asked: int = 0
    """Of which none is known to have found no room."""
    has_begun: bool = False

    async def stream(self, backend: Backend, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """As the backend's; raises CapacityError for the last that finds no room, and for one that has begun."""
        begun = False
        while True:
            self.num_asked += 1
            try:
                async with aclosing(backend.stream(request)) as events:
                    async for event in events:
                        begun = self.has_begun = True
                        yield event
                return
            except NoRoomError:
                raise
            except CapacityError:
                self.num_asked -= 1
                if begun or not (self.has_begun or self.num_asked):
                    raise
            await asyncio.sleep(RESEND_S)


async def answer_pieces(
    backend: Backend, request: Request, answer: Answer, account: Account, siblings: Siblings | None = None
) -> AsyncGenerator[Piece, None]:
    """`answer` to `request`, to its finish reason; closing it, or a stop string, ends the engine's work."""
    before_s = None
    async with aclosing((siblings or Siblings()).stream(backend, request)) as events:
        async for event in events:
            before_s = account.take(event, before_s)
            long = event.prompt_logprobs is not None  # a whole prompt's, which would keep all others waiting
            piece = await asyncio.to_thread(answer.push, event) if long else answer.push(event)
            account.find("answers", piece.filtered)
            yield piece
            if piece.finish_reason is not None:
                return
    raise RemoteError("endpoint", "the answer broke off")


async def side_by_side(
    streams: Sequence[AsyncGenerator[T, None]], *, at_once: int | None = None
) -> AsyncGenerator[tuple[int, T], None]:
    """Items of all `streams` as they come, each with its stream's place; no more than `at_once` run, and the next
    begins when one ends. Closes all of them when it is closed, or when one raises."""
    if len(streams) == 1:  # the common case, without a task a token
        async with aclosing(streams[0]) as alone:
            async for item in alone:
                yield 0, item
        return
    coming: dict[asyncio.Future[Any], int] = {}
    later = iter(range(len(streams)))
    try:
        for place in islice(later, at_once):
            coming[asyncio.ensure_future(_next(streams[place]))] = place
        while coming:
            done, _ = await asyncio.wait(coming, return_when=asyncio.FIRST_COMPLETED)
            for task in sorted(done, key=coming.__getitem__):
                place, item = coming.pop(task), task.result()
                if item is not None:
                    yield place, item
                else:
                    place = next(later, None)
                if place is not None:
                    coming[asyncio.ensure_future(_next(streams[place]))] = place
    finally:
        for task in coming:
            task.cancel()
        await asyncio.gather(*coming, return_exceptions=True)
        for stream in streams:
            await stream.aclose()


async def _next(stream: AsyncGenerator[T, None]) -> T | None:
    return await anext(stream, None)
