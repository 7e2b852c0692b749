"""A real HTTP server on loopback for testing third-party clients, and free ports."""

from __future__ import annotations

import random
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import uvicorn

START_TIMEOUT_S = 120.0
PORTS = range(20500, 30000)
"""Above Ray's worker ports and below the system's ephemeral ports."""
NUM_TRIES = 100


def free_port() -> int:
    """A free port from a range that neither Ray nor the system allocates from."""
    with socket.socket() as probe:
        for port in random.SystemRandom().sample(PORTS, NUM_TRIES):
            with suppress(OSError):
                probe.bind(("127.0.0.1", port))
                return port
    raise OSError(f"none of {NUM_TRIES} ports is free")


def is_reset(connection: socket.socket, *, timeout_s: float = 60.0) -> bool:
    """True if the peer resets `connection` within `timeout_s`; reads nothing from it."""
    poller = select.poll()
    poller.register(connection, 0)  # resets are reported even with an empty event mask
    return bool(poller.poll(timeout_s * 1000))


class _Server(uvicorn.Server):
    """A uvicorn server that signals when it is listening."""

    def __init__(self, app: Any, loop: Any):
        # No logging config: applying one would close other handlers and their streams.
        options: Any = {"log_config": None, "log_level": "error", "timeout_graceful_shutdown": 5}
        super().__init__(uvicorn.Config(app, loop=loop, **options))
        self.listens = threading.Event()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        self.listens.set()


@contextmanager
def listening(app: Any, *, path: str = "", loop: str = "auto") -> Iterator[str]:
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
