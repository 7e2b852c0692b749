"""Clients that send too much, too slowly, or do not read, over real sockets."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from urllib.parse import urlsplit

import openai
import pytest

from lmray.config.endpoint import HttpLimits
from lmray.inference.engines.base import TokenEvent
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.http.slow_clients import SendTimeoutMiddleware
from lmray.testing.listening import is_reset, listening
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import LETTER_A, FakeBackend

pytestmark = pytest.mark.integration

LIMITS = HttpLimits(body_timeout_s=2.0)
MEGABYTE = 2**20
BODY = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}], "stream": True}


class Endless(FakeBackend):
    """Streams forever, and signals when a request starts and ends."""

    def __init__(self):
        super().__init__()
        self.begun, self.ended = threading.Event(), threading.Event()

    async def stream(self, request):
        self.begun.set()
        try:
            while True:
                yield TokenEvent(request.id, LETTER_A)
        finally:
            self.ended.set()


@pytest.fixture(scope="module")
def backend() -> Endless:
    return Endless()


@pytest.fixture(scope="module", params=["asyncio", "uvloop"])
def url(request, tokenizer, backend) -> Iterator[str]:
    app = make_app(backend, tokenizer, GatewaySettings("tiny", MAX_LENGTH, limits=LIMITS))
    with listening(SendTimeoutMiddleware(app, send_timeout_s=1.0), path="/v1", loop=request.param) as url:
        yield url


@pytest.fixture
def connection(url) -> Iterator[socket.socket]:
    place = urlsplit(url)
    assert place.hostname is not None
    with socket.socket() as one:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        one.settimeout(60)
        one.connect((place.hostname, place.port))
        yield one


def head(*fields: str) -> bytes:
    lines = ["POST /v1/chat/completions HTTP/1.1", "Host: 127.0.0.1", "Content-Type: application/json", *fields]
    return "\r\n".join([*lines, "", ""]).encode()


def test_oversized_prompt_raises_the_clients_own_exception(url):
    with openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client:
        with pytest.raises(openai.APIStatusError) as refused:
            client.completions.create(model="tiny", prompt="x" * 100 * MEGABYTE)
        assert refused.value.status_code == 413 and refused.value.code == "request_too_large"
        assert client.models.list().data, "the next request is answered"


def test_endless_body_is_rejected_while_it_arrives(connection):
    connection.sendall(head("Transfer-Encoding: chunked"))
    for _ in range(LIMITS.max_body_bytes // 2**16 + 1):
        connection.sendall(b"10000\r\n" + b" " * 2**16 + b"\r\n")
    assert connection.recv(4096).startswith(b"HTTP/1.1 413")


def test_slow_body_times_out(connection):
    connection.sendall(head("Content-Length: 1000") + b'{"model": ')
    answer = connection.recv(4096)
    assert answer.startswith(b"HTTP/1.1 408")


def test_client_that_does_not_read_is_disconnected(connection, backend):
    backend.begun.clear()
    backend.ended.clear()
    body = json.dumps(BODY).encode()
    connection.sendall(head(f"Content-Length: {len(body)}") + body)
    assert connection.recv(100).startswith(b"HTTP/1.1 200")
    assert backend.ended.wait(60)
    assert is_reset(connection), "what it left unread would be held for ever"


def test_hang_up_cancels_the_request(connection, backend):
    backend.begun.clear()
    backend.ended.clear()
    body = json.dumps({**BODY, "stream": False}).encode()
    connection.sendall(head(f"Content-Length: {len(body)}") + body)
    assert backend.begun.wait(60)
    connection.close()
    assert backend.ended.wait(60)
