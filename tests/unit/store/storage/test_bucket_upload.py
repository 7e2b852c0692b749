"""Uploads distinguish a slow link from a dead server. Timeouts are scaled down to tenths of a second."""

from __future__ import annotations

import asyncio
import hashlib
import os

import pytest

from lmray.common.heartbeat import HEARTBEAT
from lmray.store.storage import bucket_store
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.retry import StoreUnavailableError
from tests.slow_link import slow_link

CONTENT = os.urandom(2**20)
BITS_PER_S = 8 * len(CONTENT) / 1.2
"""CONTENT takes more than twice the read timeout of `store`."""


@pytest.fixture
def store(bucket, monkeypatch) -> BucketStore:
    """A store that connects on its first request, so tests can still change the endpoint."""
    BucketStore(bucket).put("there", CONTENT)
    monkeypatch.setattr(bucket_store, "READ_TIMEOUT", "500ms")
    monkeypatch.setattr(bucket_store, "PROBE_INTERVAL_S", 0.05)
    return BucketStore(bucket, retry=None, retries=0)


def test_slow_upload_outlasts_timeouts_while_server_responds(store, bucket_server, monkeypatch):
    monkeypatch.setattr(bucket_store, "MAX_SILENCE_S", 0.9)
    beats = HEARTBEAT.num_beats
    with slow_link(bucket_server.url, bits_per_s=BITS_PER_S) as url, monkeypatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", url)
        store.put("large", CONTENT)
    assert HEARTBEAT.num_beats > beats + 2, "the hang watchdog sees progress"
    assert BucketStore(store.location).get("large") == CONTENT


@pytest.mark.slow
def test_slow_download_outlasts_read_timeout(store, bucket_server, monkeypatch, tmp_path):
    with slow_link(bucket_server.url, bits_per_s=BITS_PER_S) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        assert store.get("there") == CONTENT
        assert store.digest("there") == hashlib.sha256(CONTENT).hexdigest()
        monkeypatch.setattr(store, "_part_bytes", len(CONTENT) // 4)
        assert store.fetch("there", tmp_path / "copy") and (tmp_path / "copy").read_bytes() == CONTENT


@pytest.mark.parametrize("verb", ["put", "get"])
def test_silent_server_is_detected(verb, store, bucket_server, monkeypatch):
    monkeypatch.setattr(bucket_store, "MAX_SILENCE_S", 0.2)
    bucket_server.down = "silent"
    with pytest.raises(
        StoreUnavailableError, match=r"not responding \(" + ("silent for" if verb == "put" else "timed out")
    ):
        store.put("large", CONTENT) if verb == "put" else store.get("there")


@pytest.mark.slow
def test_one_stalled_connection_to_a_live_server_times_out(store, bucket_server, monkeypatch):
    monkeypatch.setattr(bucket_store, "request_timeout_s", lambda _: 1)
    monkeypatch.setattr(bucket_store, "PROBE_INTERVAL_S", 0.5)
    bucket_server.inject_faults("silent")
    with pytest.raises(StoreUnavailableError, match="timed out"):
        store.put("large", CONTENT)


@pytest.mark.parametrize("size", [0, 300_000, 2**24 + 1, 2**27])
def test_request_timeout_suffices_at_minimum_bandwidth(size):
    needed_s = size / bucket_store.MIN_BYTES_PER_S
    assert needed_s < bucket_store.request_timeout_s(size) <= 30 + 2 * needed_s


def test_an_upload_works_inside_an_event_loop(bucket):
    store = BucketStore(bucket)

    async def upload() -> None:
        store.put("large", CONTENT)

    asyncio.run(upload())
    assert store.get("large") == CONTENT
