"""Flow control over a relay that, like Ray Serve's proxy, buffers without limit."""

from __future__ import annotations

import asyncio

import pytest

from lmray.serve.http.flow_control import WINDOW_BYTES, FlowControlMiddleware, GatewayFlowControl

PART, NUM_PARTS = b"x" * 2**18, 200


def relay(app):
    async def proxy(scope, receive, send):
        inbox, outbox = asyncio.Queue(), asyncio.Queue()

        async def read():
            while True:
                inbox.put_nowait(await receive())

        reader, replica = asyncio.ensure_future(read()), asyncio.ensure_future(app(scope, inbox.get, outbox.put))
        replica.add_done_callback(lambda _: outbox.put_nowait(None))
        while (message := await outbox.get()) is not None:
            await send(message)
        reader.cancel()
        await replica

    return proxy


def transfer(method: str, path: str, *, leaves_after: int = NUM_PARTS) -> tuple[int, int]:
    """A fast sender and a slow receiver; returns the parts received, and the most bytes that were in between."""
    sent = received = max_buffered = 0
    gone = asyncio.Event()

    def produce(kind):
        nonlocal sent, max_buffered
        sent, max_buffered = sent + 1, max(max_buffered, (sent + 1 - received) * len(PART))
        return {"type": kind, "body": PART, "more_body": sent < NUM_PARTS}

    async def consume(message):
        nonlocal received
        for _ in range(10):
            await asyncio.sleep(0)
        assert message["body"] == PART
        if (received := received + 1) == leaves_after:
            gone.set()

    async def app(scope, receive, send):
        for _ in range(NUM_PARTS):
            await (consume(await receive()) if method == "POST" else send(produce("http.response.body")))

    async def client_receive():
        if method == "POST" and sent < NUM_PARTS:
            return produce("http.request")
        await (gone if method == "GET" else asyncio.Event()).wait()
        await asyncio.sleep(0)
        return {"type": "http.disconnect"}

    stack = FlowControlMiddleware(relay(GatewayFlowControl(app)))
    asyncio.run(asyncio.wait_for(stack({"type": "http", "method": method, "path": path}, client_receive, consume), 60))
    return received, max_buffered


@pytest.mark.parametrize(("method", "path"), [("POST", "/team-a/v1/files"), ("GET", "/v1/files/file-1/content")])
def test_sender_stays_within_the_window(method, path):
    received, max_buffered = transfer(method, path)
    assert received == NUM_PARTS and max_buffered <= WINDOW_BYTES + 2 * len(PART)


def test_other_routes_pass_unchanged():
    assert transfer("POST", "/v1/chat/completions") == (NUM_PARTS, NUM_PARTS * len(PART))


def test_download_ends_when_the_client_leaves():
    assert transfer("GET", "/v1/files/file-1/content", leaves_after=5)[0] < NUM_PARTS / 2
