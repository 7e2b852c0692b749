"""Flow control for uploads and downloads of files, between Ray Serve's proxy and a gateway.

Ray Serve passes a body on as fast as it can be read, through queues without a limit, so a client that is faster than
the store, or slower, would fill the memory of the process in between. Here the sender stays within a window of
unacknowledged bytes. Acknowledgments are ASGI messages in the opposite direction, which Ray Serve forwards like any
other, and which neither the app nor the server sees.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.types import ASGIApp, Message, Receive, Scope, Send

WINDOW_BYTES = 2**19
"""The limit on unacknowledged bytes. It is small, because the parts cross Ray's object store, which frees them a
hundred at a time."""
ACK_BYTES = 2**18
ACK = "lmray.ack"
"""Type of an acknowledgment, and the key of the scope by which the proxy announces that it takes part."""
_PATHS = {"POST": re.compile(r".*/v1/(files|uploads/[^/]+/parts)"), "GET": re.compile(r".*/v1/files/[^/]+/content")}


class _Window:
    """The sender's side."""

    def __init__(self) -> None:
        self._num_unacknowledged = 0
        self._changed = asyncio.Event()
        self.is_closed = False

    async def wait(self) -> None:
        while self._num_unacknowledged >= WINDOW_BYTES and not self.is_closed:
            self._changed.clear()
            await self._changed.wait()

    def add(self, message: Message) -> None:
        self._num_unacknowledged += len(message.get("body", b""))

    def divert(self, send: Send) -> Send:
        """Wraps the opposite direction's `send`, and takes the acknowledgments out of it."""

        async def send_others(message: Message) -> None:
            self.is_closed |= message["type"] == "http.disconnect"
            self._changed.set()
            if message["type"] == ACK:
                self._num_unacknowledged -= message["bytes"]
            else:
                await send(message)

        return send_others


class _Acknowledger:
    """The receiver's side."""

    def __init__(self, send: Send):
        self._send = send
        self._num_bytes = 0

    async def add(self, message: Message) -> None:
        self._num_bytes += len(message.get("body", b""))
        if self._num_bytes >= ACK_BYTES:
            num_bytes = self._num_bytes
            self._num_bytes = 0
            await self._send({"type": ACK, "bytes": num_bytes})


@asynccontextmanager
async def _forwarding(receive: Receive, send: Send) -> AsyncIterator[None]:
    """Within the block, passes received messages to `send` until the client disconnects."""

    async def forward() -> None:
        try:
            while (message := await receive())["type"] != "http.disconnect":
                await send(message)
        finally:
            await send({"type": "http.disconnect"})

    task = asyncio.ensure_future(forward())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class FlowControlMiddleware:
    """ASGI middleware of the proxy. Other requests than those for files pass unchanged."""

    def __init__(self, app: ASGIApp):
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        pattern = _PATHS.get(scope.get("method", ""))
        if pattern is None or not pattern.fullmatch(scope["path"]):
            await self._app(scope, receive, send)
        elif scope["method"] == "POST":
            await self._upload({**scope, ACK: True}, receive, send)
        else:
            await self._download({**scope, ACK: True}, receive, send)

    async def _upload(self, scope: Scope, receive: Receive, send: Send) -> None:
        window = _Window()

        async def receive_in_window() -> Message:
            await window.wait()
            window.add(message := await receive())
            return message

        await self._app(scope, receive_in_window, window.divert(send))

    async def _download(self, scope: Scope, receive: Receive, send: Send) -> None:
        inbox = asyncio.Queue[Message]()
        acknowledger = _Acknowledger(inbox.put)

        async def send_and_acknowledge(message: Message) -> None:
            await send(message)
            await acknowledger.add(message)

        async with _forwarding(receive, inbox.put):
            await self._app(scope, inbox.get, send_and_acknowledge)


class GatewayFlowControl:
    """ASGI middleware of the gateway. Does nothing unless the proxy takes part."""

    def __init__(self, app: ASGIApp):
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if ACK not in scope:
            await self._app(scope, receive, send)
        elif scope["method"] == "POST":
            await self._upload(scope, receive, send)
        else:
            await self._download(scope, receive, send)

    async def _upload(self, scope: Scope, receive: Receive, send: Send) -> None:
        acknowledger = _Acknowledger(send)

        async def receive_and_acknowledge() -> Message:
            await acknowledger.add(message := await receive())
            return message

        await self._app(scope, receive_and_acknowledge, send)

    async def _download(self, scope: Scope, receive: Receive, send: Send) -> None:
        window = _Window()
        inbox = asyncio.Queue[Message]()

        async def send_in_window(message: Message) -> None:
            await window.wait()
            window.add(message)
            if not window.is_closed:
                await send(message)

        async with _forwarding(receive, window.divert(inbox.put)):
            await self._app(scope, inbox.get, send_in_window)
