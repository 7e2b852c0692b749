"""Buckets for tests: an S3 server on loopback, which can be told to fail for a while.

`bucket` gives the URL of a new, empty bucket and sets the environment that finds it. Nothing that a test starts with
this environment asks a cloud: credentials are set, and the addresses that hand them out point to a closed port.
"""

from __future__ import annotations

import socket
import urllib.request
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from threading import Event, Lock, Thread
from typing import Any

import pytest

NOWHERE = "http://127.0.0.1:1"
"""Nothing listens there."""
NO_CLOUD = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "not-to-be-seen",
    "AWS_REGION": "us-east-1",
    "AWS_ALLOW_HTTP": "true",
    "AWS_ENDPOINT_URL": NOWHERE,
    "AWS_METADATA_ENDPOINT": NOWHERE,
    "GCE_METADATA_HOST": "127.0.0.1:1",
    "GCE_METADATA_ROOT": "127.0.0.1:1",
    "GCE_METADATA_IP": "127.0.0.1:1",
    "IDENTITY_ENDPOINT": NOWHERE,
}
Trouble = int | tuple[int, str] | str | None
"""How a request goes wrong: a status, a status with S3's error code, `drop` (the connection ends without a word),
`silent` (no response until `healthy`) or `lost` (it is done, and the answer is a 500); None: it does not."""


class BucketServer:
    """Moto's S3 in this process. Its conditional writes are not atomic between threads, so writes go one by one.

    Moto is imported when a server starts: it takes two seconds, and few tests need it."""

    def __init__(self) -> None:
        moto = pytest.importorskip("moto.moto_server.werkzeug_app")
        quiet = type("Quiet", (moto.MotoRequestHandler,), {"log": lambda *_: None})
        serving = pytest.importorskip("werkzeug.serving")
        self._app, self._writes, self._made = moto.DomainDispatcherApplication(moto.create_backend_app), Lock(), 0
        self._trouble: deque[Trouble] = deque()
        self.down: Trouble = None
        """While it is set, every request goes wrong like this."""
        self.ignored_headers: list[str] = []
        """Request headers that it does not implement."""
        self._healthy = Event()
        self.requests: list[str] = []
        """`METHOD PATH?QUERY` of all, oldest first."""
        self._server = serving.make_server("127.0.0.1", 0, self._answer, threaded=True, request_handler=quiet)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        Thread(target=self._server.serve_forever, daemon=True).start()

    def new_bucket(self) -> str:
        """URL of an empty bucket."""
        self._made += 1
        name = f"bucket-{self._made}"
        urllib.request.urlopen(urllib.request.Request(f"{self.url}/{name}", method="PUT")).close()
        return f"s3://{name}"

    def trouble(self, *next_requests: Trouble) -> None:
        """The next requests go wrong like this, one after another."""
        self._trouble.extend(next_requests)

    def healthy(self) -> None:
        """No request goes wrong any more."""
        self._trouble.clear()
        self.down, self.ignored_headers = None, []
        self._healthy.set()
        self._healthy = Event()

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def _answer(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        query = f"?{environ['QUERY_STRING']}" if environ["QUERY_STRING"] else ""
        self.requests.append(f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}{query}")
        for header in self.ignored_headers:
            environ.pop(f"HTTP_{header.upper().replace('-', '_')}", None)
        healthy = self._healthy
        trouble = self.down or (self._trouble.popleft() if self._trouble else None)
        if trouble is None:
            return self._do(environ, start)
        if trouble == "lost":
            b"".join(self._do(environ, lambda *_: None))
            trouble = 500
        else:
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        if trouble == "silent":
            healthy.wait(120)
        if trouble in ("drop", "silent"):
            with suppress(OSError):
                environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
            start("500 TROUBLE", [])
            return []
        status, code = trouble if isinstance(trouble, tuple) else (trouble, "")
        body = f"<Error><Code>{code}</Code></Error>".encode() if code else b""
        start(f"{status} TROUBLE", [("Content-Type", "text/plain"), ("Content-Length", str(len(body)))])
        return [body]

    def _do(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        if environ["REQUEST_METHOD"] != "PUT":
            return self._app(environ, start)
        with self._writes:
            return self._app(environ, start)


@pytest.fixture(scope="session")
def bucket_server() -> Iterator[BucketServer]:
    server = BucketServer()
    yield server
    server.stop()


@pytest.fixture
def bucket(bucket_server: BucketServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """URL of a new bucket; the environment finds it."""
    for name, value in {**NO_CLOUD, "AWS_ENDPOINT_URL": bucket_server.url}.items():
        monkeypatch.setenv(name, value)
    yield bucket_server.new_bucket()
    bucket_server.healthy()
