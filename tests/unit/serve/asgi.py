"""A raw ASGI client, so that a test controls the request's parts and the moment of the disconnect."""

from __future__ import annotations

import asyncio
import json
from typing import Any


async def post(
    app: Any, path: str, body: dict[str, Any] | list[Any], *, gone: asyncio.Event | None = None, send: Any = None
) -> None:
    """Sends one request; `body` is JSON or a list of ASGI messages. The client disconnects when `gone` is set, and
    `send` receives the response."""
    if isinstance(body, dict):
        body = [{"type": "http.request", "body": json.dumps(body).encode(), "more_body": False}]
    inbox = iter(body)

    async def receive() -> Any:
        for message in inbox:
            return message
        await (gone or asyncio.Event()).wait()
        return {"type": "http.disconnect"}

    async def ignore(message: Any) -> None:
        pass

    scope = {
        "type": "http",
        "method": "POST",
        "path": path,
        "headers": [(b"host", b"127.0.0.1")],
        "query_string": b"",
        "asgi": {},
    }
    scope |= {"http_version": "1.1", "scheme": "http", "server": ("gateway", 80)}
    await app(scope, receive, send or ignore)
