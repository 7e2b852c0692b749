"""Middleware for Ray Serve's HTTP proxies: a send timeout, and a retry of requests whose gateway died."""

from __future__ import annotations

import os
from collections import deque
from typing import Any

from starlette.middleware import Middleware

from lmray.config.endpoint import HttpLimits
from lmray.on_ray.private import PROXY_CALLBACK_VARIABLE
from lmray.serve.http.flow_control import FlowControlMiddleware
from lmray.serve.http.slow_clients import SendTimeoutMiddleware

SEND_TIMEOUT_VARIABLE = "LMRAY_SEND_TIMEOUT_S"
REPEATED_POSTS = ("/v1/chat/completions", "/v1/completions", "/v1/responses")
"""The POST routes that change nothing, below any route prefix."""
MAX_BODY_BYTES = 32 * 2**20
"""A larger body is not retained, and its request is not repeated."""


def build_proxy_environment(limits: HttpLimits) -> dict[str, str]:
    """Environment variables for the Serve controller, which the proxies inherit."""
    call = f"{build_middlewares.__module__}.{build_middlewares.__qualname__}"
    return {PROXY_CALLBACK_VARIABLE: call, SEND_TIMEOUT_VARIABLE: str(limits.send_timeout_s)}


def build_middlewares() -> list[Middleware]:
    """Called by Ray Serve in each proxy. Later ones wrap earlier ones, and the send timeout needs uvicorn's `send`."""
    return [
        Middleware(FlowControlMiddleware),
        Middleware(FailoverMiddleware),
        Middleware(SendTimeoutMiddleware, send_timeout_s=float(os.environ[SEND_TIMEOUT_VARIABLE])),
    ]


class FailoverMiddleware:
    """ASGI middleware around Ray Serve's proxy, which returns without a response if the replica dies. There is one
    repetition only, so that a request that crashes gateways does not crash all of them."""

    def __init__(self, app: Any):
        self._app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        method = scope.get("method")
        if method != "GET" and not (method == "POST" and scope["path"].endswith(REPEATED_POSTS)):
            await self._app(scope, receive, send)
            return
        attempt = _Attempt(receive, send)
        await self._app(dict(scope), attempt.receive, attempt.send)  # the proxy adds the route prefix to the scope
        if attempt.messages is not None:
            await self._app(scope, attempt.replay, send)


class _Attempt:
    """The first attempt of a request."""

    def __init__(self, receive: Any, send: Any):
        self._receive = receive
        self._send = send
        self._num_bytes = 0
        self.messages: deque[Any] | None = deque()
        """What the client has sent; None once the request cannot be repeated."""

    async def receive(self) -> Any:
        message = await self._receive()
        self._num_bytes += len(message.get("body", b""))
        if message["type"] != "http.request" or self._num_bytes > MAX_BODY_BYTES:
            self.messages = None
        elif self.messages is not None:
            self.messages.append(message)
        return message

    async def send(self, message: Any) -> None:
        self.messages = None
        await self._send(message)

    async def replay(self) -> Any:
        return self.messages.popleft() if self.messages else await self._receive()
