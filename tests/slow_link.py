"""A TCP proxy on loopback that limits the bandwidth, in each direction, of all its connections together."""

from __future__ import annotations

import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

CHUNK_BYTES = 16 * 2**10


class _Direction:
    """Passes one chunk at a time, each after the time that it takes on the link."""

    def __init__(self, bits_per_s: float, closed: threading.Event):
        self._bits_per_s, self._closed = bits_per_s, closed
        self._lock, self._free_at = threading.Lock(), 0.0

    def forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while chunk := source.recv(CHUNK_BYTES):
                with self._lock:
                    due = self._free_at = max(self._free_at, time.monotonic()) + 8 * len(chunk) / self._bits_per_s
                if self._closed.wait(due - time.monotonic()):
                    break
                target.sendall(chunk)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@contextmanager
def slow_link(url: str, *, bits_per_s: float) -> Iterator[str]:
    """The URL of a proxy to the loopback server at `url`."""
    closed = threading.Event()
    up, down = _Direction(bits_per_s, closed), _Direction(bits_per_s, closed)

    class Connection(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", urlsplit(url).port)) as server:
                responses = threading.Thread(target=down.forward, args=(server, self.request), daemon=True)
                responses.start()
                up.forward(self.request, server)
                responses.join()

    class Proxy(socketserver.ThreadingTCPServer):
        daemon_threads, request_queue_size = True, 64

    with Proxy(("127.0.0.1", 0), Connection) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_address[1]}"
        finally:
            closed.set()
            proxy.shutdown()
