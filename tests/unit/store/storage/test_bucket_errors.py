"""A briefly failing credential service is retried; missing credentials are reported at once."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from lmray.errors import CapacityError
from lmray.store.storage import bucket_store
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.retry import StoreUnavailableError
from tests.buckets import NOWHERE
from tests.unit.store.storage.test_bucket_store import Time

ROLE = {"AccessKeyId": "id", "SecretAccessKey": "not-to-be-seen", "Token": "t", "Expiration": "2100-01-01T00:00:00Z"}


class CredentialService(ThreadingHTTPServer):
    """A mock of EC2's instance metadata service, on loopback."""

    failure: int | str | None = None
    """A status, `drop` or `silent`."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.closed = threading.Event()


class _Handler(BaseHTTPRequestHandler):
    server: CredentialService

    def do_GET(self) -> None:
        failure = self.server.failure
        if failure == "silent":
            self.server.closed.wait(60)
        if isinstance(failure, str):
            return
        body = json.dumps(ROLE).encode() if self.path.endswith("/role") else b"role"
        self.send_response(failure or 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_PUT(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        return


@pytest.fixture
def service(bucket, monkeypatch) -> Iterator[CredentialService]:
    with CredentialService() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        yield server
        server.closed.set()
        server.shutdown()


@pytest.mark.parametrize(
    ("failure", "words"),
    [(429, "429"), (500, "500"), ("drop", "not responding"), ("silent", "(timed out)")],
)
def test_briefly_failing_credential_service_is_retried(failure, words, service, bucket, monkeypatch):
    if failure == "silent":
        monkeypatch.setattr(bucket_store, "READ_TIMEOUT", "300ms")
    service.failure = failure
    time = Time(then=lambda: setattr(service, "failure", None), after=1)
    store = time.store(bucket)
    store.put("a", b"1")
    assert f"the credential service for {bucket}" in time.messages[0] and words in time.messages[0]
    assert store.get("a") == b"1"


def test_machine_without_role_fails_at_once(service, bucket):
    service.failure = 404
    with pytest.raises(CapacityError, match="no credentials"):
        Time().store(bucket).get("a")


def test_refused_connection_is_transient_only_after_a_success(service, bucket, monkeypatch):
    def read_without_service() -> None:
        with monkeypatch.context() as patch:
            patch.setenv("AWS_METADATA_ENDPOINT", NOWHERE)
            BucketStore(bucket, retry=None, retries=0).get("a")

    with pytest.raises(CapacityError, match="no credentials"):
        read_without_service()
    BucketStore(bucket).put("a", b"1")
    with pytest.raises(StoreUnavailableError, match=r"credential service .* not responding \(Connection refused"):
        read_without_service()
