"""Several answers to one request: how many are asked for at a time, and what happens where the endpoint is full."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import pytest
from fastapi import Request as HttpRequest

from lmray.engines.base import Request, TokenEvent
from lmray.errors import CapacityError, NoRoomError
from lmray.serve.fleet import retry
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.disconnect import merge_streams
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import Catalogue
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.stores import FIT, SmallStore

FULL = CapacityError("endpoint", "too many requests are waiting")


class SmallBackend(FakeBackend):
    """Takes `room` requests at a time and refuses more."""

    def __init__(self, ids, *, room: int, error: CapacityError = FULL):
        super().__init__(ids)
        self.room, self.full, self.most, self.running = room, error, 0, 0

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        if self.running >= self.room:
            raise self.full
        self.running += 1
        self.most = max(self.most, self.running)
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
    catalog, canaries = Catalogue(store, [], FIT), Canaries(store, "endpoint")
    return lambda backend, **fields: chat(Fleet(backend, catalog, canaries), **fields)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("room", [1, 3])
def test_answers_that_find_no_room_wait_for_those_that_did(chat, ids, room, stream):
    backend = SmallBackend(ids("ab"), room=room)
    response = chat(backend, n=8, stream=stream)
    assert response.status_code == 200 and response.text.count('"finish_reason":"stop"') == 8
    assert sorted({one.id.rpartition("-")[2] for one in backend.requests}) == [str(place) for place in range(8)]
    assert backend.most == room and backend.running == 0


@pytest.mark.parametrize(("room", "error"), [(0, FULL), (1, NoRoomError("adapter `x`", "finds no room"))])
def test_a_request_is_refused_where_no_answer_finds_room_or_its_adapter_does_not(chat, ids, room, error):
    backend = SmallBackend(ids("ab"), room=room, error=error)
    response = chat(backend, n=8)
    assert response.status_code == 429 and backend.running == 0


def test_an_answer_that_ends_in_the_midst_is_not_asked_for_again(chat, ids):
    backend = FakeBackend(ids("ab"), error=CapacityError("endpoint", "broke off"), fails_after=1)
    response = chat(backend, stream=True)
    assert "broke off" in response.text and len(backend.requests) == 1


def test_no_more_are_made_at_once_than_allowed_and_each_ends():
    running, most = 0, 0

    async def stream(length: int) -> AsyncGenerator[int, None]:
        nonlocal running, most
        running += 1
        most = max(most, running)
        for number in range(length):
            await asyncio.sleep(0)
            yield number
        running -= 1

    async def main() -> list[tuple[int, int]]:
        http = HttpRequest({"type": "http"}, asyncio.Event().wait)  # type: ignore[arg-type]
        return [item async for item in merge_streams(http, [stream(index % 3) for index in range(9)], max_concurrent=2)]

    said = asyncio.run(main())
    assert sorted(said) == [(place, number) for place in range(9) for number in range(place % 3)]
    assert (running, most) == (0, 2)
