"""Slow clients on both of uvicorn's event loops; `test_hard_clients` tests them against the gateway."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from lmray.serve.http.slow_clients import SendTimeoutMiddleware
from lmray.testing.listening import is_reset, listening

pytestmark = pytest.mark.integration

SIZE = 16 * 2**20
"""More than the kernel buffers for a client that does not read."""
PIECE = 2**18
REQUEST = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"


async def large(scope, receive, send) -> None:
    """Sends one large chunk, or for other paths the path itself."""
    body = b"x" * SIZE if scope["path"] == "/" else scope["path"].encode()
    head = [(b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": 200, "headers": head})
    await send({"type": "http.response.body", "body": body})


@pytest.fixture(params=["asyncio", "uvloop"])
def connection(request) -> Iterator[socket.socket]:
    with listening(SendTimeoutMiddleware(large, send_timeout_s=0.5), loop=request.param) as url, socket.socket() as one:
        place = urlsplit(url)
        assert place.hostname is not None
        one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        one.settimeout(60)
        one.connect((place.hostname, place.port))
        yield one


def test_unread_large_chunk_is_dropped(connection):
    connection.sendall(REQUEST)
    assert is_reset(connection)


def test_slow_reader_gets_everything_and_the_next_response(connection):
    connection.sendall(REQUEST)
    received, num_pauses, pause = 0, 0, threading.Event()
    while received < SIZE:
        if received >= num_pauses * SIZE / 10:  # in total longer than the send timeout
            num_pauses += 1
            pause.wait(0.1)
        received += len(some := connection.recv(PIECE))
        assert some, "it was cut"
    connection.sendall(REQUEST.replace(b"GET / ", b"GET /again "))
    answer = b""
    while b"/again" not in answer:
        answer += (some := connection.recv(PIECE))
        assert some, "it was cut"


def test_hang_up_mid_response_logs_no_error(connection, caplog):
    connection.sendall(REQUEST)
    assert connection.recv(10)
    place = connection.getpeername()
    connection.close()
    with socket.create_connection(place) as other:
        other.sendall(REQUEST)
        assert is_reset(other), "after that one all of the first has passed"
    assert [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING] == []


def test_server_without_a_transport_gets_a_disconnect_error():
    async def send(message):
        if message["type"] == "http.response.body":
            await asyncio.Event().wait()

    with pytest.raises(OSError, match="does not read"):
        asyncio.run(SendTimeoutMiddleware(large, send_timeout_s=0.05)({"type": "http", "path": "/a"}, None, send))


def test_a_client_that_reads_gets_everything():
    sent = []

    async def send(message):
        sent.append(message["type"])

    asyncio.run(SendTimeoutMiddleware(large, send_timeout_s=0.05)({"type": "http", "path": "/a"}, None, send))
    assert sent == ["http.response.start", "http.response.body"]
