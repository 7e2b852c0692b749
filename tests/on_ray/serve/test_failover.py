"""The proxy's repetition of requests whose gateway died."""

from __future__ import annotations

import asyncio

import pytest

from lmray.on_ray.serve import proxy
from lmray.on_ray.serve.proxy import FailoverMiddleware

CHAT = "/team/v1/chat/completions"


def run(path: str, fates: list[str], *, method: str = "POST") -> list[tuple[str, bytes]]:
    """The root path and body that each attempt saw. It `dies` after one of two parts, `starts` a response and dies,
    `answers`, or sees that the client `leaves`."""
    parts = [{"type": "http.request", "body": body, "more_body": body == b"ab"} for body in (b"ab", b"cd")]
    incoming, seen = [*parts, {"type": "http.disconnect"}], []

    async def proxy(scope, receive, send):
        fate = fates[len(seen)]
        scope["root_path"] += "/team"
        messages = [await receive() for _ in range({"dies": 1, "leaves": 3}.get(fate, 2))]
        seen.append((scope["root_path"], b"".join(message.get("body", b"") for message in messages)))
        if fate in ("starts", "answers"):
            await send({"type": "http.response.start"})

    async def receive():
        return incoming.pop(0)

    async def send(message):
        pass

    scope = {"type": "http", "method": method, "path": path, "root_path": ""}
    asyncio.run(FailoverMiddleware(proxy)(scope, receive, send))
    return seen


@pytest.mark.parametrize(("method", "path"), [("POST", CHAT), ("GET", "/v1/models")])
def test_second_attempt_gets_the_whole_request(method, path):
    assert run(path, ["dies", "answers"], method=method) == [("/team", b"ab"), ("/team", b"abcd")]


def test_request_is_repeated_once_at_most():
    assert len(run(CHAT, ["dies", "dies", "answers"])) == 2


@pytest.mark.parametrize(
    ("path", "fate"), [(CHAT, "answers"), (CHAT, "starts"), (CHAT, "leaves"), ("/v1/fine_tuning/jobs", "dies")]
)
def test_request_is_not_repeated(path, fate):
    assert len(run(path, [fate, "answers"])) == 1


def test_large_body_is_not_retained(monkeypatch):
    monkeypatch.setattr(proxy, "MAX_BODY_BYTES", 1)
    assert len(run(CHAT, ["dies", "answers"])) == 1
