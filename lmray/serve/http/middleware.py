"""Middleware around every HTTP request: request id, usage statistics and error responses."""

from __future__ import annotations

import re
import uuid

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, Response
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from lmray.errors import LmrayError
from lmray.inference.protocol.failures import HttpError, error_body, to_http_error
from lmray.serve.http.disconnect import ClientDisconnectedError
from lmray.serve.http.request_stats import CLIENT_CLOSED, RequestStats
from lmray.serve.monitoring.metrics import GatewayMetrics

_REQUEST_ID = re.compile(r"[\w.:-]{1,128}")


class RequestMiddleware:
    """ASGI middleware that opens and closes each request's `RequestStats`."""

    def __init__(self, app: ASGIApp, *, metrics: GatewayMetrics, sends_request_id: bool):
        self._app = app
        self._metrics = metrics
        self._sends_request_id = sends_request_id

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        given = next((value.decode("latin-1") for name, value in scope["headers"] if name == b"x-request-id"), "")
        request_id = given if _REQUEST_ID.fullmatch(given) else f"req-{uuid.uuid4().hex}"
        stats = RequestStats(self._metrics, request_id)
        scope.setdefault("state", {})["stats"] = stats
        wrapped_send = self._wrap_send(send, stats)
        try:
            await self._app(scope, receive, wrapped_send)
        except Exception as error:
            disconnected = _is_disconnect(error)
            has_started = stats.status
            if disconnected or has_started:
                stats.status = CLIENT_CLOSED if disconnected else to_http_error(error).status
            if has_started and not disconnected:  # headers are sent: only closing the connection is left
                raise
            if not has_started and not disconnected:
                await build_error_response(Request(scope), error)(scope, receive, wrapped_send)
        finally:
            stats.status = stats.status or CLIENT_CLOSED  # Ray Serve cancels the task of a client that has left
            await stats.close()

    def _wrap_send(self, send: Send, stats: RequestStats) -> Send:
        async def wrapped_send(message: Message) -> None:
            if message["type"] == "http.response.start":
                stats.status = stats.status or message["status"]
                if self._sends_request_id:
                    message["headers"] = [*message["headers"], (b"x-request-id", stats.request_id.encode())]
            await send(message)

        return wrapped_send


def _is_disconnect(error: BaseException | None) -> bool:
    """Whether `error` or one of its causes is a client disconnect."""
    is_direct = isinstance(error, ClientDisconnectedError | ClientDisconnect)
    return is_direct or (error is not None and _is_disconnect(error.__cause__))


def build_error_response(http: Request, error: Exception) -> Response:
    if isinstance(error, ClientDisconnectedError):
        return Response(status_code=CLIENT_CLOSED)
    if isinstance(error, HTTPException):
        message = f"{http.method} {http.url.path}: {error.detail}"
        return JSONResponse(error_body(message), error.status_code, headers=error.headers)
    failure = to_http_error(error)
    return JSONResponse(failure.body, failure.status, headers=dict(failure.headers))


def add_error_handling(app: FastAPI, *, metrics: GatewayMetrics, sends_request_id: bool) -> None:
    """Adds `RequestMiddleware` to `app`, and gives all errors OpenAI's body."""

    async def handle(http: Request, error: Exception) -> Response:
        return build_error_response(http, error)

    for error_class in (LmrayError, HttpError, HTTPException, ClientDisconnectedError):
        app.add_exception_handler(error_class, handle)
    app.add_middleware(RequestMiddleware, metrics=metrics, sends_request_id=sends_request_id)
