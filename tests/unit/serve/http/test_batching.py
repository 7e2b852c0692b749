"""Embedding requests of different clients share calls to the replicas, and nothing else."""

from __future__ import annotations

import asyncio
import contextvars
from dataclasses import replace
from functools import partial

import httpx
import pytest

from lmray.errors import CapacityError, DataError
from lmray.inference.engines.base import PoolingInputs, Request, SamplingParams, TokenEvent
from lmray.serve.fleet.request_queue import MIN_LENGTH, QueueFullError, RequestQueue
from lmray.serve.http import batching
from lmray.serve.http.batching import MAX_MEMBER_TOKENS, MAX_RUNNING, EmbeddingBatcher
from lmray.serve.http.gateway import GatewaySettings, make_app
from tests.unit.serve.fakes import EMBEDS, FakeEmbedder

MAX_INPUTS = 8
INVALID = 255
CLIENT = contextvars.ContextVar("client", default="")


def make_request(*texts: int, pairs: tuple[tuple[str, str], ...] = ()) -> Request:
    """Each text is one token."""
    return Request(f"r{texts}", texts, SamplingParams(0), pooling=PoolingInputs(((1, 1),) * len(texts), pairs))


class Embedder:
    """Embeds a token as four bytes of its value, once it is `released`. Its first calls keep the batcher busy."""

    def __init__(self, **bounds) -> None:
        self.batcher = EmbeddingBatcher(self._stream, max_inputs=MAX_INPUTS, **bounds)
        self.released = asyncio.Event()
        self.calls: list[tuple[int, ...]] = []
        self.cancelled: list[tuple[int, ...]] = []
        self.weights: list[int] = []
        self.is_full = False

    async def _stream(self, request: Request):
        assert CLIENT.get() == "", "it would be cancelled with that client's request"
        self.calls.append(request.prompt_ids)
        self.weights.append(request.num_joined)
        try:
            await self.released.wait()
        except asyncio.CancelledError:
            self.cancelled.append(request.prompt_ids)
            raise
        if self.is_full:
            raise CapacityError("endpoint", "is full")
        if INVALID in request.prompt_ids:
            raise DataError("request", "is invalid")
        yield TokenEvent(request.id, None, "length", outputs=embed(*request.prompt_ids))

    async def ask(self, *texts: int) -> asyncio.Task[bytes]:
        async def fetch() -> bytes:
            CLIENT.set("client")
            [event] = [event async for event in self.batcher.stream(make_request(*texts))]
            return event.outputs

        task = asyncio.create_task(fetch())
        await settle()
        return task

    async def occupy(self) -> list[asyncio.Task[bytes]]:
        tasks = [await self.ask(0) for _ in range(MAX_RUNNING)]
        assert self.calls == [(0,)] * MAX_RUNNING, "each was sent at once"
        self.calls.clear()
        return tasks


def embed(*texts: int) -> bytes:
    return b"".join(bytes([text]) * 4 for text in texts)


async def settle() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.fixture
def run(monkeypatch):
    """Runs a test's coroutine function with an embedder that is busy."""
    monkeypatch.setattr(batching, "MAX_WAIT_S", 1000.0)

    async def main(test) -> None:
        embedder = Embedder()
        earlier = await embedder.occupy()
        await asyncio.wait_for(test(embedder), 60)
        embedder.released.set()
        await asyncio.gather(*earlier, return_exceptions=True)

    return lambda test: asyncio.run(main(test))


def test_requests_that_arrive_meanwhile_share_a_call_and_get_their_own_rows(run):
    async def test(embedder: Embedder) -> None:
        tasks = [await embedder.ask(1), await embedder.ask(2, 3), await embedder.ask(4)]
        assert embedder.calls == []
        embedder.released.set()
        assert await asyncio.gather(*tasks) == [embed(1), embed(2, 3), embed(4)]
        assert embedder.calls == [(1, 2, 3, 4)]
        assert embedder.weights == [1] * MAX_RUNNING + [3]

    run(test)


def test_full_batch_does_not_wait_and_none_is_larger(run):
    async def test(embedder: Embedder) -> None:
        for texts in ((1, 1, 1), (2, 2, 2), (3, 3, 3, 3), (4, 4, 4, 4)):
            await embedder.ask(*texts)
        assert embedder.calls == [(1, 1, 1, 2, 2, 2), (3, 3, 3, 3, 4, 4, 4, 4)]

    run(test)


def test_stuck_replica_holds_up_no_later_request(run, monkeypatch):
    monkeypatch.setattr(batching, "MAX_WAIT_S", 0.0)

    async def test(embedder: Embedder) -> None:
        await embedder.ask(1)
        assert embedder.calls == [(1,)]

    run(test)


def test_error_reaches_only_the_request_that_causes_it(run):
    async def test(embedder: Embedder) -> None:
        tasks = [await embedder.ask(text) for text in (1, INVALID, 2)]
        embedder.released.set()
        first, failed, last = await asyncio.gather(*tasks, return_exceptions=True)
        assert (first, type(failed), last) == (embed(1), DataError, embed(2))

    run(test)


def test_backpressure_is_not_multiplied_by_retries(run):
    async def test(embedder: Embedder) -> None:
        tasks = [await embedder.ask(text) for text in (1, 2)]
        embedder.is_full = True
        embedder.released.set()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        assert list(map(type, outcomes)) == [CapacityError] * 2
        assert embedder.calls == [(1, 2)]

    run(test)


def test_queue_length_counts_requests_not_calls():
    async def main() -> None:
        embedder = Embedder(max_members=5)
        leaves, *admitted = [await embedder.ask(text) for text in range(5)]
        with pytest.raises(CapacityError):
            await asyncio.wait_for(await embedder.ask(5), 5)

        leaves.cancel()
        await settle()
        admitted.append(await embedder.ask(5))
        embedder.released.set()
        assert await asyncio.gather(*admitted) == [embed(text) for text in range(1, 6)]
        assert await (await embedder.ask(6)) == embed(6)

    asyncio.run(main())


def test_expected_wait_counts_requests_not_calls(monkeypatch):
    now_s = 0.0
    monkeypatch.setattr(batching, "RequestQueue", partial(RequestQueue, clock=lambda: now_s))

    async def main() -> None:
        nonlocal now_s
        turns = asyncio.Semaphore(0)

        async def stream(request: Request):
            await turns.acquire()
            yield TokenEvent(request.id, None, "length", outputs=embed(*request.prompt_ids))

        embedder = Embedder()
        embedder.batcher = EmbeddingBatcher(stream, max_inputs=MAX_INPUTS, max_wait_s=10.0)
        tasks = [await embedder.ask(1) for _ in range(2 * MIN_LENGTH)]
        for served in tasks[:2]:  # one in three seconds
            now_s += 3.0
            turns.release()
            await served
        now_s += 3.0
        with pytest.raises(QueueFullError):
            await asyncio.wait_for(await embedder.ask(2), 5)

    asyncio.run(main())


def test_disconnects_leave_the_others_their_rows(run):
    async def test(embedder: Embedder) -> None:
        (await embedder.ask(9)).cancel()
        await settle()
        leaves = await embedder.ask(1, 1, 1, 1)
        stays = await embedder.ask(2, 3, 4, 5)
        leaves.cancel()
        await settle()
        embedder.released.set()
        assert await stays == embed(2, 3, 4, 5)
        assert (embedder.calls, embedder.cancelled) == ([(1, 1, 1, 1, 2, 3, 4, 5)], [])

    run(test)


def test_call_is_cancelled_with_its_last_request(run):
    async def test(embedder: Embedder) -> None:
        for task in [await embedder.ask(1, 1, 1, 1), await embedder.ask(2, 2, 2, 2)]:
            task.cancel()
        await settle()
        assert embedder.cancelled == embedder.calls != []

    run(test)


def test_large_requests_and_rerankers_are_not_batched():
    batcher = Embedder().batcher
    assert batcher.takes(make_request(*range(MAX_INPUTS // 2)))
    assert not batcher.takes(make_request(*range(MAX_INPUTS // 2 + 1)))
    assert not batcher.takes(make_request(1, pairs=(("query", "document"),)))
    length = MAX_MEMBER_TOKENS + 1
    assert not batcher.takes(
        replace(make_request(1), prompt_ids=(1,) * length, pooling=PoolingInputs(((length, length),)))
    )


def test_long_list_is_split_also_for_a_large_batch_size(tokenizer):
    backend = FakeEmbedder()
    app = make_app(backend, tokenizer, GatewaySettings("tiny", 64, pooling=EMBEDS, max_concurrent_completions=1024))

    async def main() -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
            return await client.post("/v1/embeddings", json={"model": "tiny", "input": ["a"] * 130})

    assert len(asyncio.run(main()).json()["data"]) == 130
    assert [len(request.pooling.lengths) for request in backend.requests] == [64, 64, 2]
