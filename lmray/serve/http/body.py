"""Reads a request body within its size and time limits, and parses it as strict JSON."""

from __future__ import annotations

import asyncio
from typing import Any

from fastapi import Request

from lmray.config.endpoint import HttpLimits
from lmray.serve.protocol.failures import HttpError, RequestError, error_body
from lmray.serve.protocol.json_text import parse_strict_json


async def read_body(http: Request, limits: HttpLimits) -> bytes:
    """Raises HttpError for a body that is too long (413) or too slow (408)."""
    declared = http.headers.get("content-length", "")
    if declared.isascii() and declared.isdecimal():
        _check_length(int(declared[:20]), limits)
    content = bytearray()
    try:
        async with asyncio.timeout(limits.body_timeout_s):
            async for part in http.stream():
                content += part
                _check_length(len(content), limits)
    except TimeoutError:
        message = f"the body was not received within {limits.body_timeout_s:g} s"
        raise HttpError(408, error_body(message, code="timeout")) from None
    return bytes(content)


def parse_body(content: bytes) -> Any:
    """Parses UTF-8 JSON. Raises RequestError for anything else."""
    try:
        return parse_strict_json(content.decode("utf-8-sig"))
    except ValueError as error:
        raise RequestError(None, f"the body is not JSON: {error}") from None


def _check_length(num_bytes: int, limits: HttpLimits) -> None:
    if num_bytes > limits.max_body_bytes:
        message = f"the body is longer than {limits.max_body_bytes} bytes"
        raise HttpError(413, error_body(message, code="request_too_large"))
