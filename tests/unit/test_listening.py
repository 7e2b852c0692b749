"""A server of a test leaves the process as it was, keeps idle connections, and gets a port that no other test has."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from contextlib import closing
from http.client import HTTPConnection

import openai
import psutil
import pytest
from fastapi import FastAPI

from lmray.testing import listening as module
from lmray.testing.listening import free_port, listening


class _Handler(logging.Handler):
    closed = False

    def close(self) -> None:
        self.closed = True
        super().close()


def test_handlers_of_others_stay_open():
    """absl's, which tensorboard brings, closes the stream of whoever runs the tests."""
    handler = _Handler()
    with listening(FastAPI()):
        assert not handler.closed


def fetch_status(connection: HTTPConnection, path: str) -> int:
    connection.request("GET", path)
    response = connection.getresponse()
    response.read()
    return response.status


def test_idle_connection_stays_open_for_longer_than_a_client_reuses_it():
    """Otherwise a request can meet the server's close, and its connection is reset."""
    idle_s = 2 * openai.DEFAULT_CONNECTION_LIMITS.keepalive_expiry
    app = FastAPI()

    @app.get("/")
    async def answer():
        return {}

    @app.get("/later")
    async def advance_clock():
        asyncio.get_running_loop().time = lambda: time.monotonic() + idle_s

    with listening(app, loop="asyncio") as url:
        address = url.removeprefix("http://")
        with closing(HTTPConnection(address)) as idle, closing(HTTPConnection(address)) as other:
            assert fetch_status(idle, "/") == 200
            assert fetch_status(other, "/later") == 200
            # The server runs the timers that are now due before it answers another request.
            assert fetch_status(other, "/") == 200

            assert fetch_status(idle, "/") == 200


def offer_only(monkeypatch, port: int) -> None:
    monkeypatch.setattr(module, "PORTS", [port])
    monkeypatch.setattr(module, "NUM_TRIES", 1)


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.2"])
def test_port_in_use_on_any_address_is_not_free(monkeypatch, address):
    """Ray's agents listen on the node's address alone, and rank 0 needs its port on all addresses."""
    with socket.create_server((address, 0)) as server:
        offer_only(monkeypatch, server.getsockname()[1])
        with pytest.raises(OSError, match="none of 1 ports is free"):
            free_port()


def test_port_is_reserved_until_its_server_starts(monkeypatch):
    port = free_port()
    offer_only(monkeypatch, port)
    with pytest.raises(OSError, match="none of 1 ports is free"):
        free_port()
    socket.create_server(("127.0.0.1", port)).close()


def test_only_the_latest_ports_stay_reserved():
    ports = [free_port() for _ in range(module.NUM_RESERVED + 10)]
    bound = {connection.laddr.port for connection in psutil.Process().net_connections("udp")}
    assert bound & set(ports) == set(ports[-module.NUM_RESERVED :])
