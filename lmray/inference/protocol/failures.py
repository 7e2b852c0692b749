"""Request errors, and the mapping of lmray errors to HTTP statuses with OpenAI's error body."""

from __future__ import annotations

import math
import traceback
from collections.abc import Mapping
from typing import Any

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, CapacityError, ContextLengthError, DataError, LmrayError, RemoteError

MAX_MESSAGE = 2000
"""Characters of an error's `message`."""
MAX_PARAM = 200
"""Characters of an error's `param`."""
MAX_FRAMES = 50
"""Traceback frames to log; a recursion error has a thousand."""
CONTEXT_LENGTH_CODE = "context_length_exceeded"
CONTEXT_LENGTH_PHRASE = "This model's maximum context length is"
"""OpenAI's words. LiteLLM and others look for them, not for the code."""
logger = get_logger(__name__)


class RequestError(DataError):
    """A request that OpenAI's protocol or this server does not allow; `param` is the offending field."""

    def __init__(self, param: str | None, found: str, *, allowed: str | None = None, hint: str | None = None):
        super().__init__(param or "request", found, allowed=allowed, hint=hint)
        self.param = param


class InputTooLongError(RequestError, ContextLengthError):
    """A request whose field `param` does not fit into the model's context."""


def make_too_long_error(param: str, found: str, max_length: int, *, allowed: str, hint: str) -> InputTooLongError:
    found = f"{found}. {CONTEXT_LENGTH_PHRASE} {max_length} tokens"
    return InputTooLongError(param, found, allowed=allowed, hint=hint)


class QueueFullError(CapacityError):
    """A request would wait too long for a replica."""

    def __init__(self, wait_s: float, max_wait_s: float):
        found = f"too many requests are waiting: this one would wait {wait_s:.0f} s"
        super().__init__("endpoint", found, allowed=f"{max_wait_s:.0f} s", hint="retry shortly")
        self.retry_after_s = min(wait_s - max_wait_s, max_wait_s)
        """The time until the queue has room again."""


class StarvedError(RemoteError):
    """A model has no replica, nothing on the cluster can give way to one, and no node will come."""

    retry_after_s = 30
    """OpenAI's clients ignore a `Retry-After` of more than a minute."""

    def __init__(self) -> None:
        # Clients see this text, so it does not name who holds the resources.
        found = "the model has no replica, and the cluster has no room for one; `lmray endpoints status` says why"
        super().__init__("endpoint", found)


class HttpError(Exception):
    """An HTTP error response."""

    def __init__(self, status: int, body: dict[str, Any], headers: Mapping[str, str] | None = None):
        super().__init__(status, body)
        self.status = status
        self.body = body
        self.headers = headers or {}


def error_body(
    message: str, *, kind: str = "invalid_request_error", code: str | None = None, param: str | None = None
) -> dict[str, Any]:
    """An error body in OpenAI's format. Very long messages, which may quote the request, are truncated."""
    short = None if param is None else param[:MAX_PARAM]
    return {"error": {"message": message[:MAX_MESSAGE], "type": kind, "param": short, "code": code}}


def to_http_error(error: Exception) -> HttpError:
    """The HTTP response for an exception. Server-side errors are logged, and their details hidden from clients."""
    if isinstance(error, HttpError):
        return error
    if isinstance(error, ContextLengthError):
        message = str(error)
        if CONTEXT_LENGTH_PHRASE not in message:  # an engine's, as when its server takes less than `engine.max_length`
            message = f"{CONTEXT_LENGTH_PHRASE} exceeded. {message}"
        return HttpError(400, error_body(message, code=CONTEXT_LENGTH_CODE, param=getattr(error, "param", None)))
    if isinstance(error, DataError):
        return HttpError(400, error_body(str(error), code="invalid_value", param=getattr(error, "param", None)))
    if isinstance(error, ArtifactError):
        return HttpError(404, error_body(str(error), code="model_not_found", param="model"))
    if isinstance(error, CapacityError):
        body = error_body(str(error), kind="rate_limit_error", code="overloaded")
        retry_after_s = error.retry_after_s if isinstance(error, QueueFullError) else 1.0
        return HttpError(429, body, {"Retry-After": str(max(1, math.ceil(retry_after_s)))})
    if isinstance(error, RemoteError):
        body = error_body(error.found, kind="server_error", code="unavailable")
        retry_after_s = error.retry_after_s if isinstance(error, StarvedError) else 1
        return HttpError(503, body, {"Retry-After": str(retry_after_s)})
    if isinstance(error, LmrayError):
        logger.error("a request failed: %s", error)
        return HttpError(500, error_body(error.found, kind="server_error"))
    frames = "".join(traceback.format_tb(error.__traceback__)[-MAX_FRAMES:])  # its message may quote a prompt
    logger.error("a request failed: %s\n%s", type(error).__name__, frames)
    return HttpError(500, error_body("internal error", kind="server_error"))
