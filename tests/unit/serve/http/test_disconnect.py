"""A client disconnect closes the request's streams."""

from __future__ import annotations

import asyncio

import anyio
import pytest
from fastapi import Request

from lmray.serve.http.disconnect import MAX_READ_AHEAD, ClientDisconnectedError, merge_streams
from lmray.serve.http.gateway import GatewaySettings, make_app
from tests.unit.serve.asgi import post
from tests.unit.serve.fakes import LETTER_A, FakeBackend


@pytest.mark.parametrize("num_made", [0, 1])
def test_streams_are_closed_when_the_server_cancels_at_every_await(num_made):
    """Starlette does so for a streamed response once it sees the disconnect."""

    async def main() -> None:
        waits, closed = asyncio.Event(), asyncio.Event()

        async def items():
            try:
                for item in range(num_made):
                    yield item
                waits.set()
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                closed.set()

        async def receive():
            await asyncio.Event().wait()

        async def answer() -> None:
            async for _ in merge_streams(Request({"type": "http"}, receive), [items()]):
                pass

        async with anyio.create_task_group() as group:
            group.start_soon(answer)
            await waits.wait()
            group.cancel_scope.cancel()
        await asyncio.wait_for(closed.wait(), 60)

    asyncio.run(main())


def test_stream_without_a_pause_is_not_read_far_ahead_and_ends_with_its_client():
    async def main() -> None:
        gone, num_made = asyncio.Event(), 0

        async def items():
            nonlocal num_made
            while True:
                num_made += 1
                yield num_made

        async def receive():
            await gone.wait()
            return {"type": "http.disconnect"}

        with pytest.raises(ClientDisconnectedError):
            async for _, item in merge_streams(Request({"type": "http"}, receive), [items()]):
                await asyncio.sleep(0)
                assert num_made - item <= MAX_READ_AHEAD and item < 1000
                if item == 500:
                    gone.set()

    asyncio.run(main())


def test_tokens_that_arrive_together_are_sent_at_once_as_one_message_of_chunks(tokenizer):
    async def main() -> list[bytes]:
        backend, gone, bodies = FakeBackend([LETTER_A] * 9), asyncio.Event(), []
        backend.hangs_after = 5

        async def send(message) -> None:
            if message.get("body"):
                bodies.append(message["body"])
                gone.set()

        app = make_app(backend, tokenizer, GatewaySettings("tiny", 256))
        request = {"model": "tiny", "prompt": "hi", "stream": True}
        await asyncio.wait_for(post(app, "/v1/completions", request, gone=gone, send=send), 60)
        return bodies

    assert [body.count(b'"text":"a"') for body in asyncio.run(main())] == [5]
