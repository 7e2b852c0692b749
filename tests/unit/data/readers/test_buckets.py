"""Data in a bucket is read with the store's client."""

from __future__ import annotations

import json
import urllib.request
from urllib.parse import quote

import fsspec
import pytest

from lmray.data.readers.downloads import download
from lmray.errors import ConfigError, DataError
from lmray.store.storage.store import open_store


@pytest.fixture
def upload(bucket, bucket_server):
    """Writes an object as another tool would: under exactly this key."""

    def put(key: str, text: str | None = None) -> None:
        url = f"{bucket_server.url}/{bucket.removeprefix('s3://')}/{quote(key)}"
        content = b"" if text is None else json.dumps({"text": text}).encode()
        headers = {"Content-Type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(url, content, headers, method="PUT")).close()

    return put


def read(url: str) -> list[str]:
    return [json.loads(file.read_bytes())["text"] for file in download(url).files]


def test_files_folders_and_globs(bucket, upload):
    upload("out.jsonl/")
    upload("out.jsonl/_SUCCESS")
    upload("out.jsonl/at=10%3A30/b.jsonl", "b")
    upload("out.jsonl/at=#1 é?/a.jsonl", "a")
    upload("top.jsonl", "top")

    assert read(f"{bucket}/top.jsonl") == read(f"{bucket}/t*.jsonl") == ["top"]
    assert read(f"{bucket}/out.jsonl/") == read(f"{bucket}/out.jsonl/**/*.jsonl") == ["a", "b"]
    assert list(download(f"{bucket}/top.jsonl").urls.values()) == [f"{bucket}/top.jsonl"]


def test_a_file_is_downloaded_again_only_if_it_has_changed(bucket, bucket_server):
    store = open_store(bucket)
    store.put("rows.jsonl", b'{"text": "a"}')
    read(f"{bucket}/rows.jsonl")
    bucket_server.downloaded_bytes = 0
    assert read(f"{bucket}/rows.jsonl") == ["a"] and bucket_server.downloaded_bytes == 0
    store.put("rows.jsonl", b'{"text": "b"}')
    assert read(f"{bucket}/rows.jsonl") == ["b"]


@pytest.mark.parametrize("faults", [(403,), (503, 503, 503)])
def test_a_subfolder_that_cannot_be_listed_is_not_taken_for_empty(bucket, upload, bucket_server, faults):
    upload("rows/day=1/a.jsonl", "a")
    upload("rows/day=2/b.jsonl", "b")
    bucket_server.requests.clear()
    read(f"{bucket}/rows")
    num_before = next(number for number, request in enumerate(bucket_server.requests) if "day%3D2" in request)

    bucket_server.inject_faults(*[None] * num_before, *faults)
    with pytest.raises(DataError, match=str(faults[0])):
        read(f"{bucket}/rows")


def test_errors_name_the_cause_and_no_secret(bucket, upload):
    with pytest.raises(DataError, match="FileNotFound"):
        read(f"{bucket}/none.jsonl")
    with pytest.raises(DataError, match="no such bucket"):
        read(f"{bucket}-none/rows.jsonl")
    with pytest.raises(ConfigError) as refused:
        read("s3://id:hidden@bucket/rows.jsonl")
    assert "hidden" not in str(refused.value)

    upload("table/_delta_log/0.json", "")
    upload("table/part.parquet", "")
    with pytest.raises(DataError, match="Delta"):
        read(f"{bucket}/table")


def test_an_installed_driver_is_not_used(bucket, upload, tmp_path, monkeypatch):
    file = tmp_path / "rows.jsonl"
    file.write_text('{"text": "by the driver"}')
    monkeypatch.setattr(fsspec, "url_to_fs", lambda url: (fsspec.filesystem("file"), str(file)))
    upload("rows.jsonl", "by lmray")
    assert read(f"{bucket}/rows.jsonl") == ["by lmray"]


def test_a_key_that_cannot_be_listed_is_named(bucket, upload):
    upload("rows//a.jsonl", "a")
    with pytest.raises(DataError, match="a key at `rows//`") as caught:
        read(f"{bucket}/rows")
    assert "rename or remove" in str(caught.value.hint)
