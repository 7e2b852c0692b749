"""Disconnects clients that do not read their response, which would otherwise stay buffered forever."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

NUM_BUFFER_CHECKS = 4
"""Checks of the write buffer per send timeout."""
_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER on with 0 s: closing discards the data that the kernel still buffers."""


class SendTimeoutMiddleware:
    """ASGI middleware, directly below uvicorn, that aborts a connection whose client reads nothing for
    `send_timeout_s`. The application sees an ordinary disconnect."""

    def __init__(self, app: ASGIApp, *, send_timeout_s: float):
        self._app = app
        self._send_timeout_s = send_timeout_s

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        transport = getattr(getattr(send, "__self__", None), "transport", None)

        async def timed_send(message: Message) -> None:
            if transport is not None and not transport.get_write_buffer_size():
                await send(message)  # which waits only for earlier data, so a timer would be wasted
                return

            try:
                async with asyncio.timeout(self._send_timeout_s):
                    await send(message)
            except TimeoutError:
                if transport is None:  # the server hides its transport: raise ASGI's error for a disconnect
                    raise OSError("the client does not read") from None
                _abort(transport)

        await self._app(scope, receive, timed_send)
        if transport is not None:
            await self._flush(transport)

    async def _flush(self, transport: asyncio.WriteTransport) -> None:
        """Waits until the write buffer is empty: `send` waits for earlier data, not for its own."""
        before = transport.get_write_buffer_size()
        waited = 0
        while before and waited < NUM_BUFFER_CHECKS:
            await asyncio.sleep(self._send_timeout_s / NUM_BUFFER_CHECKS)
            left = transport.get_write_buffer_size()
            waited = 0 if left < before else waited + 1  # a client that reads at all gets its time anew
            before = left
        if before:
            _abort(transport)


def _abort(transport: asyncio.WriteTransport) -> None:
    """Resets the connection, discarding unsent data."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.fileno() >= 0:
        with socket.socket(fileno=os.dup(sock.fileno())) as duplicate:
            duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    transport.abort()
