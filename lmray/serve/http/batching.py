"""Joins small embedding requests of different clients, since a call to a replica costs more than embedding a text.

No request waits for others to arrive. It waits only while earlier batches are at the replicas, so batches grow with the
load. Keys and their limits are applied before, to each request.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import uuid
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

from lmray.errors import CapacityError, RemoteError
from lmray.inference.engines.base import PoolingInputs, Request, TokenEvent
from lmray.serve.fleet.request_queue import RequestQueue
from lmray.serve.tracing.current import CURRENT_TRACES

if TYPE_CHECKING:
    from lmray.serve.tracing.spans import RequestTrace

MAX_RUNNING = 2
"""Batches at the replicas from which on the next one waits to be filled. One is computed while the other travels."""
MAX_WAIT_S = 0.05
"""Time after which that batch is sent all the same: another replica may be idle."""
MAX_MEMBER_TOKENS = 512
"""A request with more tokens goes alone: it gains little, and would delay the others in its batch."""
Stream = Callable[[Request], AsyncGenerator[TokenEvent, None]]


@dataclass(eq=False)
class _Member:
    """One client's request in a batch."""

    request: Request
    outputs: asyncio.Future[bytes]
    traces: tuple[RequestTrace, ...]


class _Batch:
    """Requests that go to a replica together."""

    def __init__(self) -> None:
        self.members: list[_Member] = []
        self.num_inputs = 0
        self.timer: asyncio.TimerHandle | None = None
        self.task: asyncio.Task[None] | None = None


class EmbeddingBatcher:
    """Batches the requests to one embedder, whose version is the same for as long as the gateway runs."""

    def __init__(
        self, stream: Stream, *, max_inputs: int, max_wait_s: float = math.inf, max_members: int | None = None
    ):
        """`stream` sends a request to a replica. `max_inputs`: the texts in a full batch. `max_wait_s` and
        `max_members` bound the unanswered requests, which the replicas' own queue cannot: it counts a batch as one."""
        self._stream = stream
        self._max_inputs = max_inputs
        self._queue = RequestQueue(max_wait_s)
        self._max_members = max_members
        self._num_members = 0
        self._filling: _Batch | None = None
        self._running: set[asyncio.Task[None]] = set()

    def takes(self, request: Request) -> bool:
        """Whether `request` is small enough to be joined. A reranker's never is: vLLM takes one query at a time."""
        inputs = request.pooling
        if inputs is None or inputs.pairs:
            return False
        return 2 * len(inputs.lengths) <= self._max_inputs and len(request.prompt_ids) <= MAX_MEMBER_TOKENS

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """The one event of `request`, as if it had been sent alone. A batch is cancelled with its last request.
        Raises CapacityError if too many requests wait."""
        if self._max_members is not None and self._num_members >= self._max_members:
            raise CapacityError("endpoint", "too many requests are waiting", hint="retry shortly")
        ticket = self._queue.enter()

        member = _Member(request, asyncio.get_running_loop().create_future(), CURRENT_TRACES.get())
        batch = self._add(member)
        self._num_members += 1
        try:
            outputs = await member.outputs
            self._queue.leave(ticket, is_served=True)
        except asyncio.CancelledError:
            self._remove(member, batch)
            raise
        finally:
            self._queue.leave(ticket, is_served=False)
            self._num_members -= 1
        yield TokenEvent(request.id, None, "length", outputs=outputs)

    def _add(self, member: _Member) -> _Batch:
        num_inputs = len(_get_lengths(member.request))
        if self._filling is not None and self._filling.num_inputs + num_inputs > self._max_inputs:
            self._send()
        if self._filling is None:
            self._filling = _Batch()

        batch = self._filling
        batch.members.append(member)
        batch.num_inputs += num_inputs
        if len(self._running) < MAX_RUNNING or batch.num_inputs == self._max_inputs:
            self._send()
        elif batch.timer is None:
            batch.timer = asyncio.get_running_loop().call_later(MAX_WAIT_S, self._send)
        return batch

    def _remove(self, member: _Member, batch: _Batch) -> None:
        batch.members.remove(member)
        batch.num_inputs -= len(_get_lengths(member.request))
        if not batch.members and batch.task is not None:
            batch.task.cancel()

    def _send(self) -> None:
        """Sends the batch that is being filled, if there is one."""
        batch = self._filling
        self._filling = None
        if batch is None:
            return
        if batch.timer is not None:
            batch.timer.cancel()
        if not batch.members:
            return

        # Ray Serve cancels the calls that were made in the context of a request whose client disconnects.
        batch.task = asyncio.create_task(self._run(tuple(batch.members)), context=contextvars.Context())
        self._running.add(batch.task)
        batch.task.add_done_callback(self._finish)

    def _finish(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if len(self._running) < MAX_RUNNING:
            self._send()

    async def _run(self, members: Sequence[_Member]) -> None:
        """Gives each of `members` its outputs or its error. Runs in a task of its own."""
        CURRENT_TRACES.set(tuple(trace for member in members for trace in member.traces))
        try:
            outputs = await self._fetch(_join_requests([member.request for member in members]))
        except Exception as error:
            waiting = [member for member in members if not member.outputs.done()]
            if len(members) > 1 and not isinstance(error, CapacityError | RemoteError):
                # One input may be the cause, or their number, so each request gets its own outcome.
                await asyncio.gather(*(self._run([member]) for member in waiting))
                return
            for member in waiting:
                member.outputs.set_exception(error)
            return

        counts = [len(_get_lengths(member.request)) for member in members]
        row_bytes = len(outputs) // sum(counts)
        start = 0
        for member, count in zip(members, counts, strict=True):
            end = start + count * row_bytes
            if not member.outputs.done():
                member.outputs.set_result(outputs[start:end])
            start = end

    async def _fetch(self, request: Request) -> bytes:
        async with aclosing(self._stream(request)) as events:
            parts = [event.outputs async for event in events]
        if not parts:
            raise RemoteError("endpoint", "the replica sent no embeddings")
        return b"".join(parts)


def _get_lengths(request: Request) -> tuple[tuple[int, int], ...]:
    assert request.pooling is not None
    return request.pooling.lengths


def _join_requests(requests: Sequence[Request]) -> Request:
    if len(requests) == 1:
        return requests[0]

    prompt_ids = tuple(chain.from_iterable(request.prompt_ids for request in requests))
    lengths = tuple(chain.from_iterable(map(_get_lengths, requests)))
    return Request(
        f"embed-{uuid.uuid4().hex}",
        prompt_ids,
        requests[0].sampling,
        pooling=PoolingInputs(lengths),
        num_joined=len(requests),
    )
