"""Several completions of one request: concurrency limit and backpressure."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import pytest
from fastapi import Request as HttpRequest

from lmray.errors import AdapterCacheFullError, CapacityError
from lmray.inference.engines.base import Request, TokenEvent
from lmray.serve.fleet import retry
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.disconnect import merge_streams
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.stores import FIT, SmallStore

FULL = CapacityError("endpoint", "too many requests are waiting")


class SmallBackend(FakeBackend):
    """Admits `capacity` concurrent requests and rejects more."""

    def __init__(self, ids, *, capacity: int, error: CapacityError = FULL):
        super().__init__(ids)
        self.capacity, self.full, self.max_running, self.running = capacity, error, 0, 0

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent]:
        if self.running >= self.capacity:
            raise self.full
        self.running += 1
        self.max_running = max(self.max_running, self.running)
        try:
            async for event in super().stream(request):
                await asyncio.sleep(0)
                yield event
        finally:
            self.running -= 1


@pytest.fixture
def chat(chat, tmp_path, monkeypatch):
    """Like the shared fixture, with a fleet between the gateway and the backend."""
    monkeypatch.setattr(retry, "RETRY_INTERVAL_S", 0.0)
    store = SmallStore(tmp_path).store
    catalog, canaries = AdapterCatalog(store, [], FIT), Canaries(store, "endpoint")
    return lambda backend, **fields: chat(Fleet(backend, catalog, canaries), **fields)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("capacity", [1, 3])
def test_rejected_completions_wait_for_admitted_ones(chat, ids, capacity, stream):
    backend = SmallBackend(ids("ab"), capacity=capacity)
    response = chat(backend, n=8, stream=stream)
    assert response.status_code == 200 and response.text.count('"finish_reason":"stop"') == 8
    assert sorted({one.id.rpartition("-")[2] for one in backend.requests}) == [str(place) for place in range(8)]
    assert backend.max_running == capacity and backend.running == 0


@pytest.mark.parametrize(("capacity", "error"), [(0, FULL), (1, AdapterCacheFullError("adapter `x`", "does not fit"))])
def test_request_fails_if_no_completion_is_admitted_or_the_adapter_cache_is_full(chat, ids, capacity, error):
    backend = SmallBackend(ids("ab"), capacity=capacity, error=error)
    response = chat(backend, n=8)
    assert response.status_code == 429 and backend.running == 0


def test_started_completion_is_not_retried(chat, ids):
    backend = FakeBackend(ids("ab"), error=CapacityError("endpoint", "broke off"), fails_after=1)
    response = chat(backend, stream=True)
    assert "broke off" in response.text and len(backend.requests) == 1


def test_concurrency_is_limited_and_every_stream_finishes():
    running, max_running = 0, 0

    async def stream(length: int) -> AsyncGenerator[int]:
        nonlocal running, max_running
        running += 1
        max_running = max(max_running, running)
        for number in range(length):
            await asyncio.sleep(0)
            yield number
        running -= 1

    async def main() -> list[tuple[int, int]]:
        http = HttpRequest({"type": "http"}, asyncio.Event().wait)  # type: ignore[arg-type]
        return [item async for item in merge_streams(http, [stream(index % 3) for index in range(9)], max_concurrent=2)]

    said = asyncio.run(main())
    assert sorted(said) == [(place, number) for place in range(9) for number in range(place % 3)]
    assert (running, max_running) == (0, 2)
