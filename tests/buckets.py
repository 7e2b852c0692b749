"""Buckets for tests: an S3 server on loopback with fault injection.

The `bucket` fixture returns the URL of a new, empty bucket and sets the environment to reach it. No process with this
environment contacts a cloud: credentials are set, and the credential services' addresses point to a closed port.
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
"""A closed port."""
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
InjectedFault = int | tuple[int, str] | str | None
"""A fault: a status, a status with S3's error code, `drop` (the connection closes without a response), `silent` (no
response until `healthy`) or `lost` (the request succeeds, but the response is a 500). None: no fault."""


class BucketServer:
    """Moto's S3 in this process. Writes are serialized, because its conditional writes are not atomic across threads.

    Moto is imported when a server starts: that takes two seconds, and few tests need it.
    """

    def __init__(self) -> None:
        moto = pytest.importorskip("moto.moto_server.werkzeug_app")
        quiet = type("Quiet", (moto.MotoRequestHandler,), {"log": lambda *_: None})
        serving = pytest.importorskip("werkzeug.serving")
        self._app, self._writes, self._num_buckets = (
            moto.DomainDispatcherApplication(moto.create_backend_app),
            Lock(),
            0,
        )
        self._faults: deque[InjectedFault] = deque()
        self.down: InjectedFault = None
        """While set, every request fails with this fault."""
        self.ignored_headers: list[str] = []
        """Request headers that the server ignores."""
        self._healthy = Event()
        self.requests: list[str] = []
        """`METHOD PATH?QUERY` of every request, oldest first."""
        self.uploaded_bytes = 0
        self.downloaded_bytes = 0
        """The content of the objects that were read; listings do not count."""
        self._server = serving.make_server("127.0.0.1", 0, self._handle, threaded=True, request_handler=quiet)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        Thread(target=self._server.serve_forever, daemon=True).start()

    def new_bucket(self) -> str:
        """URL of an empty bucket."""
        self._num_buckets += 1
        name = f"bucket-{self._num_buckets}"
        urllib.request.urlopen(urllib.request.Request(f"{self.url}/{name}", method="PUT")).close()
        return f"s3://{name}"

    def inject_faults(self, *next_requests: InjectedFault) -> None:
        """Queues one fault for each of the next requests."""
        self._faults.extend(next_requests)

    def healthy(self) -> None:
        """Clears all faults."""
        self._faults.clear()
        self.down, self.ignored_headers = None, []
        self._healthy.set()
        self._healthy = Event()

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def _handle(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        query = f"?{environ['QUERY_STRING']}" if environ["QUERY_STRING"] else ""
        self.requests.append(f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}{query}")
        for header in self.ignored_headers:
            environ.pop(f"HTTP_{header.upper().replace('-', '_')}", None)
        healthy = self._healthy
        fault = self.down or (self._faults.popleft() if self._faults else None)
        if fault is None:
            return self._forward(environ, start)
        if fault == "lost":
            b"".join(self._forward(environ, lambda *_: None))
            fault = 500
        else:
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        if fault == "silent":
            healthy.wait(120)
        if fault in ("drop", "silent"):
            with suppress(OSError):
                environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
            start("500 TROUBLE", [])
            return []
        status, code = fault if isinstance(fault, tuple) else (fault, "")
        body = f"<Error><Code>{code}</Code></Error>".encode() if code else b""
        start(f"{status} TROUBLE", [("Content-Type", "text/plain"), ("Content-Length", str(len(body)))])
        return [body]

    def _forward(self, environ: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
        if environ["REQUEST_METHOD"] == "GET" and not environ["QUERY_STRING"]:
            body = b"".join(self._app(environ, start))
            with self._writes:
                self.downloaded_bytes += len(body)
            return [body]
        if environ["REQUEST_METHOD"] != "PUT":
            return self._app(environ, start)
        with self._writes:
            self.uploaded_bytes += int(environ.get("CONTENT_LENGTH") or 0)
            return self._app(environ, start)


@pytest.fixture(scope="session")
def bucket_server() -> Iterator[BucketServer]:
    server = BucketServer()
    yield server
    server.stop()


@pytest.fixture
def bucket(bucket_server: BucketServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """URL of a new bucket, with the environment set to reach it."""
    for name, value in {**NO_CLOUD, "AWS_ENDPOINT_URL": bucket_server.url}.items():
        monkeypatch.setenv(name, value)
    yield bucket_server.new_bucket()
    bucket_server.healthy()
