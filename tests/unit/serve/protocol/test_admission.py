"""A request's path to the engine: the request rate limit, then parsing and tokenization off the event loop, then the
token rate limit."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import httpx
import pytest

from lmray.inference.output.filters.regex import Regex
from lmray.serve.http import generation
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.http.intake import MAX_INLINE_SIZE, NUM_TOKENIZER_THREADS
from tests.unit.serve.asgi import post
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.servers import key

LONG = {"user": "u" * MAX_INLINE_SIZE}
"""Makes a body long enough for a thread."""


class Gate:
    """A tokenizer that blocks on marked prompts until it is released."""

    def __init__(self, tokenizer: Any):
        self._tokenizer, self.opened, self.read = tokenizer, threading.Event(), []
        self.entered = threading.Semaphore(0)
        self.inside, self.max_inside = 0, 0
        self._lock = threading.Lock()
        self.threads: list[threading.Thread] = []

    def __call__(self, text: str, **options: Any) -> Any:
        if "held" in text:
            with self._lock:
                self.inside += 1
                self.max_inside = max(self.max_inside, self.inside)
            self.entered.release()
            assert self.opened.wait(60)
            with self._lock:
                self.inside -= 1
        self.read.append(text)
        self.threads.append(threading.current_thread())
        return self._tokenizer(text, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tokenizer, name)


@pytest.fixture
def gate(tokenizer):
    gate = Gate(tokenizer)
    yield gate
    gate.opened.set()


def with_client(app, main: Callable[[httpx.AsyncClient], Awaitable[Any]]) -> Any:
    async def run() -> Any:
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1", timeout=60) as client:
            return await main(client)

    return asyncio.run(run())


def completion(client: httpx.AsyncClient, prompt: str, key: str = "", **fields: Any) -> Awaitable[httpx.Response]:
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    body = {"model": "tiny", "prompt": prompt, **LONG, **fields}
    return client.post("/v1/completions", json=body, headers=headers)


def test_slow_tokenization_does_not_block_other_requests(gate, ids):
    app = make_app(FakeBackend(ids("x")), gate, GatewaySettings("tiny", MAX_LENGTH))

    async def main(client: httpx.AsyncClient):
        slow = asyncio.ensure_future(completion(client, "held"))
        await asyncio.to_thread(gate.entered.acquire)
        health, other = await client.get("/health"), await completion(client, "quick")
        assert not slow.done()
        gate.opened.set()
        return health.status_code, other.status_code, (await slow).status_code

    assert with_client(app, main) == (200, 200, 200)


@pytest.mark.parametrize(
    ("settings", "fields", "is_inline"),
    [
        ({}, {"user": ""}, True),
        ({}, {}, False),
        ({}, {"user": "", "model": "helper"}, False),  # its first request may read a template from the store
        ({}, {"user": "", "response_format": {"type": "json_object"}}, False),
        ({"filters": (Regex(label="x", pattern="y"),)}, {"user": ""}, False),
    ],
)
def test_only_work_that_is_known_to_be_short_skips_the_threads(gate, ids, monkeypatch, settings, fields, is_inline):
    monkeypatch.setattr("lmray.inference.protocol.openai.check_grammar", lambda grammar, where: None)
    app = make_app(FakeBackend(ids("x")), gate, GatewaySettings("tiny", MAX_LENGTH, **settings))

    async def main(client: httpx.AsyncClient):
        await completion(client, "first", user="")
        return await completion(client, "second", **fields)

    assert with_client(app, main).status_code == 200
    assert [thread is threading.current_thread() for thread in gate.threads[-2:]] == [False, is_inline]


def test_slow_body_parsing_does_not_block_other_requests(tokenizer, ids, monkeypatch):
    app = make_app(FakeBackend(ids("x")), tokenizer, GatewaySettings("tiny", MAX_LENGTH))
    entered, opened, read = threading.Event(), threading.Event(), generation.parse_request

    def held(kind: Any, body: Any) -> Any:
        entered.set()
        assert opened.wait(60)
        return read(kind, body)

    monkeypatch.setattr(generation, "parse_request", held)

    async def main(client: httpx.AsyncClient):
        slow = asyncio.ensure_future(completion(client, "x"))
        await asyncio.to_thread(entered.wait)
        health = await client.get("/health")
        opened.set()
        return health.status_code, (await slow).status_code

    assert with_client(app, main) == (200, 200)


@pytest.mark.parametrize("body", [b"{", b'{"model": "tiny"}', b'{"model": "other", "prompt": "x"}'])
def test_invalid_request_counts_toward_the_rate_limit(tokenizer, ids, body):
    settings = GatewaySettings("tiny", MAX_LENGTH, keys=(key("one", requests_per_minute=1),))
    app = make_app(FakeBackend(ids("x")), tokenizer, settings)

    async def main(client: httpx.AsyncClient):
        wrong = await client.post("/v1/completions", content=body, headers={"Authorization": "Bearer one"})
        return wrong.status_code, (await completion(client, "x", "one")).status_code

    assert with_client(app, main) in ((400, 429), (404, 429))


def test_rate_limited_key_is_rejected_before_its_body_arrives(tokenizer, ids):
    settings = GatewaySettings("tiny", MAX_LENGTH, keys=(key("one", requests_per_minute=1),))
    app = make_app(FakeBackend(ids("x")), tokenizer, settings)

    async def body() -> AsyncIterator[bytes]:
        raise AssertionError("waited for although it is not answered")
        yield b""

    async def main(client: httpx.AsyncClient):
        await completion(client, "x", "one")
        return await client.post("/v1/completions", content=body(), headers={"Authorization": "Bearer one"})

    assert with_client(app, main).status_code == 429


def test_concurrent_tokenization_is_bounded(gate, ids):
    app = make_app(FakeBackend(ids("x")), gate, GatewaySettings("tiny", MAX_LENGTH))

    async def main(client: httpx.AsyncClient):
        slow = [
            asyncio.ensure_future(completion(client, f"held {place}")) for place in range(NUM_TOKENIZER_THREADS + 3)
        ]
        for _ in range(NUM_TOKENIZER_THREADS):
            await asyncio.to_thread(gate.entered.acquire)
        assert (await client.get("/health")).status_code == 200
        gate.opened.set()
        return [answer.status_code for answer in await asyncio.gather(*slow)]

    assert with_client(app, main) == [200] * (NUM_TOKENIZER_THREADS + 3)
    assert gate.max_inside == NUM_TOKENIZER_THREADS


def test_rate_limited_key_is_rejected_before_tokenization(gate, ids):
    keys = (key("one", requests_per_minute=1), key("alone", max_concurrent_requests=1))
    app = make_app(FakeBackend(ids("x")), gate, GatewaySettings("tiny", MAX_LENGTH, keys=keys))

    async def main(client: httpx.AsyncClient):
        first, second = await completion(client, "first", "one"), await completion(client, "second", "one")
        running = asyncio.ensure_future(completion(client, "held", "alone"))
        await asyncio.to_thread(gate.entered.acquire)
        beside = await completion(client, "beside", "alone")
        gate.opened.set()
        return [one.status_code for one in (first, second, beside, await running)]

    assert with_client(app, main) == [200, 429, 429, 200]
    assert "first" in gate.read and "held" in gate.read
    assert not {"second", "beside"} & set(gate.read)


def test_prompt_tokens_count_toward_the_token_limit(tokenizer, ids):
    backend = FakeBackend(ids("xy"))
    settings = GatewaySettings("tiny", MAX_LENGTH, keys=(key("few", tokens_per_minute=20),))
    app = make_app(backend, tokenizer, settings)

    async def main(client: httpx.AsyncClient):
        return [await completion(client, "a" * num, "few") for num in (21, 12, 6, 5, 1)]

    found = with_client(app, main)
    assert [one.status_code for one in found] == [400, 200, 429, 200, 429]
    assert "has a prompt of 21 tokens\n  allowed: 20, this key's tokens_per_minute" in found[0].text.replace(
        "\\n", "\n"
    )
    assert found[2].json()["error"]["code"] == "rate_limit_exceeded" and "retry-after" in found[2].headers
    assert [len(request.prompt_ids) for request in backend.requests] == [12, 5]


@pytest.mark.parametrize("leaves_in", ["the queue", "reading"])
def test_disconnect_before_tokenization_sends_nothing_to_the_engine(gate, ids, leaves_in):
    backend = FakeBackend(ids("x"))
    app = make_app(backend, gate, GatewaySettings("tiny", MAX_LENGTH))

    async def main(client: httpx.AsyncClient):
        num = NUM_TOKENIZER_THREADS if leaves_in == "the queue" else 0
        others = [asyncio.ensure_future(completion(client, f"held {place}")) for place in range(num)]
        for _ in range(num):
            await asyncio.to_thread(gate.entered.acquire)
        gone = asyncio.Event()
        body = {"model": "tiny", "prompt": "held, and left", **LONG}
        leaving = asyncio.ensure_future(post(app, "/v1/completions", body, gone=gone))
        if not num:
            await asyncio.to_thread(gate.entered.acquire)
        gone.set()
        await leaving
        gate.opened.set()
        await asyncio.gather(*others)

    with_client(app, main)
    assert not any("left" in gate._tokenizer.decode(list(request.prompt_ids)) for request in backend.requests)
    if leaves_in == "the queue":
        assert "held, and left" not in gate.read


def test_a_short_chat_copies_no_default_and_solves_no_dependency(chat, ids):
    calls = set()

    def note_call(frame, event, argument) -> None:
        name = frame.f_code.co_name
        if calls or name == "handle_async_request":  # once the app has been built
            calls.add(name)

    sys.setprofile(note_call)
    try:
        response = chat(FakeBackend(ids("x")))
    finally:
        sys.setprofile(None)
    assert response.status_code == 200 and "parse_request" in calls
    assert not calls & {"deepcopy", "solve_dependencies"}
