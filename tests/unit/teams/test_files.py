"""`/v1/files`, with OpenAI's client and with requests that it would not send."""

from __future__ import annotations

import os
import socket
import time

import openai
import pytest

from lmray.inference.protocol.failures import HttpError
from lmray.store.storage.store import open_store
from lmray.teams.files import ORPHAN_AFTER_S, FileRecord, Files
from lmray.testing.waiting import wait_until
from tests.unit.teams.endpoints import make_job, serve_here
from tests.unit.teams.queues import FakeQueue

MAX_BYTES = 3 * 2**20
FORM = "multipart/form-data; boundary=B"


@pytest.fixture(scope="module")
def endpoint(tiny_model, tmp_path_factory):
    with serve_here(
        make_job(tiny_model, tmp_path_factory.mktemp("files"), max_file_bytes=MAX_BYTES), FakeQueue()
    ) as one:
        yield one


def part(name: str, content: bytes, filename: str | None = None) -> bytes:
    disposition = f'form-data; name="{name}"' + ("" if filename is None else f'; filename="{filename}"')
    return f"--B\r\nContent-Disposition: {disposition}\r\n\r\n".encode() + content + b"\r\n"


PURPOSE, FILE, END = part("purpose", b"fine-tune"), part("file", b"{}\n", "a.jsonl"), b"--B--\r\n"


def list_content(endpoint) -> list:
    return [path for path in endpoint.app.state.teams.store.root.rglob("*") if path.parent.name == "content"]


def begin_upload(endpoint, length: int, key: str = "ana") -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", int(endpoint.url.rpartition(":")[2])), timeout=60)
    head = f"Host: 127.0.0.1\r\nAuthorization: Bearer {key}\r\nContent-Type: {FORM}\r\nContent-Length: {length}"
    connection.sendall(f"POST /v1/files HTTP/1.1\r\n{head}\r\n\r\n".encode())
    return connection


def test_file_is_stored_byte_for_byte_listed_and_deleted(endpoint):
    client, content = endpoint.client(), (b"\r\n--" + os.urandom(1020)) * (MAX_BYTES // 1024)
    file = client.files.create(file=("../データ.CSV", content), purpose="fine-tune")
    assert (file.filename, file.bytes, file.purpose) == ("データ.CSV", MAX_BYTES, "fine-tune")
    openai.types.FileObject.model_validate(file.to_dict())
    assert client.files.wait_for_processing(file.id) == file == endpoint.client("ben").files.retrieve(file.id)
    download = client.files.content(file.id)
    assert download.content == content and download.response.headers["content-disposition"].startswith("attachment")
    assert [path.name for path in list_content(endpoint) if file.id in path.name] == [f"{file.id}.csv"]
    assert client.files.delete(file.id).deleted
    assert file not in client.files.list().data and not any(file.id in path.name for path in list_content(endpoint))
    with pytest.raises(openai.NotFoundError):
        client.files.retrieve(file.id)


def test_pages_hold_each_file_once_also_while_they_are_deleted(endpoint):
    client = endpoint.client("eve")
    ids = [endpoint.upload(key="eve", purpose=("fine-tune", "batch")[index % 2]) for index in range(7)]
    assert [file.id for file in client.files.list(limit=2, order="asc")] == ids
    assert [file.id for file in client.files.list(limit=2, purpose="batch")] == ids[1::2][::-1]
    assert [client.files.delete(file.id).id for file in client.files.list(limit=3)] == ids[::-1]
    for query in ("limit=0", "limit=10001", "limit=²", "after=../x", "order=up"):
        assert endpoint.call("GET", f"/v1/files?{query}").json()["error"]["param"] == query.partition("=")[0]


def test_bad_uploads_are_named_and_leave_nothing(endpoint):
    before, anchor = list_content(endpoint), part("expires_after[anchor]", b"created_at")
    cases = {
        "purpose: is missing": FILE + END,
        "file: is missing": PURPOSE + END,
        "file: is empty": PURPOSE + part("file", b"", "a.jsonl") + END,
        "file: is text": PURPOSE + part("file", b"/etc/hosts") + END,
        "file: is given twice": PURPOSE + FILE + FILE + END,
        "`.xls` file": PURPOSE + part("file", b"x", "a.xls") + END,
        "is `batch_output`": FILE + part("purpose", b"batch_output") + END,
        "longer than": FILE + part("purpose", b"x" * 100) + END,
        "url: is not a field": PURPOSE + FILE + part("url", b"x") + END,
        "3600 to": PURPOSE + FILE + anchor + part("expires_after[seconds]", b"5") + END,
        "[seconds]: is missing": PURPOSE + FILE + anchor + END,
        "allowed: created_at": PURPOSE + FILE + part("expires_after[anchor]", b"now") + END,
        "before its last boundary": PURPOSE + FILE,
        "not valid multipart": b"--B\r\n\x00\r\n\r\n",
    }
    for text, body in cases.items():
        response = endpoint.call("POST", "/v1/files", content=body, headers={"Content-Type": FORM})
        assert response.status_code == 400 and text in response.json()["error"]["message"], (text, response.text)
    assert "multipart/form-data" in endpoint.call("POST", "/v1/files", json={"file": "x"}).json()["error"]["message"]
    assert list_content(endpoint) == before


@pytest.mark.parametrize(("key", "length", "status"), [("ana", 10**12, 413), ("small", 2**20, 429), ("reader", 9, 403)])
def test_upload_is_refused_before_its_body_is_sent(endpoint, key, length, status):
    with begin_upload(endpoint, length, key) as connection:
        assert connection.recv(12) == b"HTTP/1.1 %d" % status


def test_limit_holds_to_the_byte_without_a_content_length(endpoint):
    before, body = list_content(endpoint), PURPOSE + part("file", b"x" * (MAX_BYTES + 1), "a") + END
    response = endpoint.call("POST", "/v1/files", content=iter([body]), headers={"Content-Type": FORM})
    assert response.status_code == 413 and str(MAX_BYTES) in response.text and list_content(endpoint) == before


def test_interrupted_upload_is_never_listed(endpoint):
    before, listed = list_content(endpoint), endpoint.client().files.list().data
    with begin_upload(endpoint, MAX_BYTES) as connection:
        connection.sendall(PURPOSE + part("file", b"x" * 2 * 2**20, "half.jsonl"))
        wait_until(lambda: any(path.stat().st_size for path in {*list_content(endpoint)} - {*before}), "the first part")
        assert endpoint.client().files.list().data == listed
    wait_until(lambda: list_content(endpoint) == before, "its removal")


def test_stalled_upload_times_out(tiny_model, tmp_path):
    job = make_job(tiny_model, tmp_path).changed({"http.limits.body_timeout_s": 0.05})
    with serve_here(job, FakeQueue()) as endpoint, begin_upload(endpoint, 1000) as connection:
        assert connection.recv(12) == b"HTTP/1.1 408"


def test_stored_bytes_are_limited_until_files_are_deleted(endpoint):
    client = endpoint.client("small")
    first = client.files.create(file=b"x" * 2000, purpose="fine-tune")
    with pytest.raises(openai.RateLimitError, match="3000 bytes"):
        client.files.create(file=b"x" * 1001, purpose="fine-tune")
    client.files.create(file=b"x" * 1000, purpose="fine-tune")
    client.files.delete(first.id)
    client.files.create(file=b"x" * 2000, purpose="fine-tune")


def test_store_outage_is_a_503_without_its_path(endpoint, monkeypatch):
    def fail(prefix, key):
        raise OSError(5, "Input/output error", "/secret/place")

    monkeypatch.setattr(endpoint.app.state.teams.store, "list_after", fail)
    response = endpoint.call("GET", "/v1/files")
    assert response.status_code == 503 and "secret" not in response.text


def test_expired_and_orphaned_content_is_removed(tmp_path, monkeypatch):
    files, path = Files(store := open_store(), "e"), tmp_path / "data"
    path.write_bytes(b"12345")
    kept, expiring, used = (
        files.add("a", path, filename="x", purpose="batch", expires_after_s=seconds) for seconds in (None, 60, 60)
    )
    store.put(files.get_key(kept.replace(id=FileRecord.make_id())), b"of a killed gateway")
    files.remove_stale("a", in_use=())
    assert files.count_bytes("a") == 15 + 19
    later = time.time() + ORPHAN_AFTER_S + 1
    monkeypatch.setattr(time, "time", lambda: later)
    files.remove_stale("a", in_use=[used.id])
    assert [*files.iterate("a")] == [kept] and files.count_bytes("a") == 10
    assert files.get("a", used.id, or_expired=True) == used
    with pytest.raises(HttpError):
        files.get("a", expiring.id, or_expired=True)


def test_quota_is_checked_again_once_a_file_is_in_the_store(tmp_path):
    """Another gateway may have stored one meanwhile."""
    files, path = Files(open_store(), "e"), tmp_path / "data"
    path.write_bytes(b"12345")
    first = files.add("a", path, filename="x", purpose="batch", max_stored_bytes=9)
    with pytest.raises(HttpError):
        files.add("a", path, filename="x", purpose="batch", max_stored_bytes=9)
    assert [*files.iterate("a")] == [first] and files.count_bytes("a") == 5
