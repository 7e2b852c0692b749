"""Fixtures of the gateway tests: a tokenizer and an in-process HTTP client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache
from typing import Any

import httpx
import pytest

from lmray.serve import openapi
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.serve.fakes import FakeBackend

MAX_LENGTH = 256


@pytest.fixture(scope="session", autouse=True)
def _schemas_made_once():
    """The OpenAPI schemas take four fifths of the time to build a gateway."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(openapi, "_schemas", cache(openapi._schemas))
        yield


@pytest.fixture(scope="session")
def tokenizer():
    return tiny_tokenizer()


@pytest.fixture
def ids(tokenizer) -> Callable[[str], list[int]]:
    """Token ids of a text, one per byte."""
    return lambda text: tokenizer(text, add_special_tokens=False)["input_ids"]


@pytest.fixture
def call(tokenizer) -> Callable[..., httpx.Response]:
    """One HTTP request to a gateway over `backend`."""

    def ask(backend: FakeBackend, method: str, path: str, *, settings: dict[str, Any] | None = None, **told):
        app = make_app(backend, tokenizer, GatewaySettings("tiny", **{"max_length": MAX_LENGTH, **(settings or {})}))

        async def main() -> httpx.Response:
            transport = httpx.ASGITransport(app, raise_app_exceptions=False)
            async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
                return await client.request(method, path, **told)

        return asyncio.run(main())

    return ask


@pytest.fixture
def chat(call) -> Callable[..., httpx.Response]:
    """One chat completion of `backend`; keywords are fields of the request."""

    def ask(backend: FakeBackend, settings: dict[str, Any] | None = None, **fields) -> httpx.Response:
        body = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}], **fields}
        return call(backend, "POST", "/v1/chat/completions", json=body, settings=settings)

    return ask
