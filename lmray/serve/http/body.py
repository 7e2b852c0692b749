"""Reads a request body within its size and time limits, and parses it as strict JSON."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import Any

from fastapi import Request

from lmray.config.endpoint import HttpLimits
from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.inference.protocol.images import ImageSource
from lmray.inference.protocol.json_text import parse_strict_json

_DATA_URL = re.compile(rb'"data:[^"]*')


async def read_body(http: Request, limits: HttpLimits, *, with_images: bool = False) -> bytes:
    """Raises HttpError for a body that is too long (413) or too slow (408). `with_images` leaves room for images in
    base64; `check_text_length` then bounds the rest."""
    declared = http.headers.get("content-length", "")
    if declared.isascii() and declared.isdecimal():
        _check_length(int(declared[:20]), limits, with_images=with_images)
    content = bytearray()
    try:
        async with asyncio.timeout(limits.body_timeout_s):
            async for part in http.stream():
                content += part
                _check_length(len(content), limits, with_images=with_images)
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


def check_text_length(content: bytes, limits: HttpLimits, images: Sequence[ImageSource] | None = None) -> None:
    """Raises HttpError (413) if the body is too long without the `data:` URLs of its `images`. Before it is parsed,
    they are not known, and every string that starts like one is taken for one."""
    if len(content) <= limits.max_body_bytes:
        return
    if images is None:
        num_image_bytes = sum(match.end() - match.start() for match in _DATA_URL.finditer(content))
    else:
        urls = [image.url for image in images if image.is_inline]
        num_image_bytes = sum(len(url) + url.count("/") + url.count("\n") for url in urls)  # JSON may escape both
    _check_length(len(content) - num_image_bytes, limits)


def _check_length(num_bytes: int, limits: HttpLimits, *, with_images: bool = False) -> None:
    room = limits.max_image_bytes * 7 // 5 if with_images else 0  # base64 takes 4/3, and escapes in it a little more
    if num_bytes > limits.max_body_bytes + room:
        message = f"the body is longer than {limits.max_body_bytes} bytes"
        message += f" plus {limits.max_image_bytes} bytes of images" if with_images else ""
        raise HttpError(413, error_body(message, code="request_too_large"))
