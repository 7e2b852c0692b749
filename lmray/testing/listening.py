"""A real HTTP server on loopback for testing third-party clients, and free ports."""

from __future__ import annotations

import random
import select
import socket
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import uvicorn

if TYPE_CHECKING:
    from starlette.types import ASGIApp

START_TIMEOUT_S = 120.0
KEEP_ALIVE_TIMEOUT_S = 90
"""How long an idle connection stays open, as at Ray Serve's proxy. uvicorn's default of 5 s is also how long httpx
reuses a connection, so a request after a pause of that length could meet the server's close and be reset."""
PORTS = range(20500, 30000)
"""Above Ray's worker ports and below the system's ephemeral ports."""
NUM_TRIES = 100
NUM_RESERVED = 32
"""How many of its latest ports a process reserves. Each takes a file descriptor."""

_RESERVATIONS: deque[socket.socket] = deque()


def free_port() -> int:
    """A port that is free on every address, from a range that neither Ray nor the system allocates from. It is reserved
    against other calls, in any process, since its server may take seconds to start."""
    for port in random.SystemRandom().sample(PORTS, NUM_TRIES):
        with suppress(OSError):
            with socket.socket() as probe:
                # Not loopback alone: Ray's agents listen on the node's address, and rank 0 binds all addresses.
                probe.bind(("", port))
            _reserve(port)
            return port
    raise OSError(f"none of {NUM_TRIES} ports is free")


def _reserve(port: int) -> None:
    """Holds the UDP port of that number, which leaves the TCP port to its server. Raises OSError if it is held."""
    reservation = socket.socket(type=socket.SOCK_DGRAM)
    try:
        reservation.bind(("127.0.0.1", port))
    except OSError:
        reservation.close()
        raise
    _RESERVATIONS.append(reservation)
    if len(_RESERVATIONS) > NUM_RESERVED:
        _RESERVATIONS.popleft().close()


def is_reset(connection: socket.socket, *, timeout_s: float = 60.0) -> bool:
    """True if the peer resets `connection` within `timeout_s`; reads nothing from it."""
    poller = select.poll()
    poller.register(connection, 0)  # resets are reported even with an empty event mask
    return bool(poller.poll(timeout_s * 1000))


class _Server(uvicorn.Server):
    """A uvicorn server that signals when it is listening."""

    def __init__(self, app: ASGIApp, loop: str):
        # No logging config: applying one would close other handlers and their streams.
        options: Any = {"log_config": None, "log_level": "error", "timeout_graceful_shutdown": 5}
        super().__init__(uvicorn.Config(app, loop=loop, timeout_keep_alive=KEEP_ALIVE_TIMEOUT_S, **options))
        self.listens = threading.Event()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        self.listens.set()


@contextmanager
def listening(app: ASGIApp, *, path: str = "", loop: str = "auto") -> Iterator[str]:
    """Serves `app` on uvicorn's `loop`; yields its URL plus `path`. Raises TimeoutError if it does not start."""
    server = _Server(app, loop)
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        if not server.listens.wait(START_TIMEOUT_S):
            raise TimeoutError(f"the server does not listen after {START_TIMEOUT_S:.0f} s")
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}{path}"
        finally:
            server.should_exit = True
            thread.join(60)
