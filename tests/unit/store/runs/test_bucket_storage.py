"""Run storage in a bucket: outages, lost leases and interrupted uploads."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lmray.errors import CapacityError, CheckpointError
from lmray.store.runs import bucket_storage
from lmray.store.runs.bucket_storage import BucketRunStorage
from lmray.store.runs.checkpoints import checkpoint_name
from lmray.store.runs.lease import RELEASED
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import MANIFEST
from lmray.store.storage.retry import Retry, StoreUnavailableError
from lmray.store.storage.store import open_store
from lmray.testing.waiting import wait_until
from tests.unit.store.artifacts.test_home import commit, part


@pytest.fixture
def home(bucket) -> BucketRunStorage:
    return open_run_storage(SimpleNamespace(name="r", storage=bucket))


def put_keys(server) -> list[str]:
    return [request.split("/runs/r/")[1] for request in server.requests if request.startswith("PUT")]


def test_manifest_is_uploaded_last_after_events(home, bucket_server, tmp_path):
    home.folder.mkdir(parents=True)
    (home.folder / "events.jsonl").write_text("1", encoding="utf-8")
    bucket_server.requests.clear()
    commit(home, tmp_path, 2)
    keys = put_keys(bucket_server)
    assert keys.index("events.jsonl") < keys.index(f"{checkpoint_name(2)}/{MANIFEST}") == len(keys) - 1


def test_interrupted_upload_is_not_a_checkpoint_and_is_removed(home, bucket, tmp_path):
    commit(home, tmp_path, 2)
    home.add_part(part(tmp_path, 4), home.begin_checkpoint(4), 0)
    assert home.find_latest_valid(print) == home.folder / checkpoint_name(2)
    assert open_store(bucket).folders("runs/r") == [checkpoint_name(2)]


def test_retried_upload_skips_uploaded_files(home, bucket_server, tmp_path):
    source = part(tmp_path, 2)
    (source / "weights").write_text("w", encoding="utf-8")
    home.folder.mkdir(parents=True)
    name = home.begin_checkpoint(2)
    bucket_server.requests.clear()
    put = home._store.put

    def fails(key, content):
        put(key, content)
        if key.endswith("shards/0.pt"):
            bucket_server.down = 503

    home.checkpoints._store = SimpleNamespace(put=fails)
    with pytest.raises(StoreUnavailableError):
        home.add_part(source, name, 0)
    bucket_server.healthy()
    bucket_server.requests.clear()
    home.add_part(source, name, 0)
    assert f"{name}/shards/0.pt" not in put_keys(bucket_server)


def test_writer_that_lost_its_lease_cannot_commit(home, bucket, tmp_path):
    with home.write_lock():
        commit(home, tmp_path, 2)
        open_store(bucket).put("runs/r/.lock", RELEASED)
        with pytest.raises(CapacityError, match="another process"):
            commit(home, tmp_path, 4)
    assert home.find_latest_valid(print) == home.folder / checkpoint_name(2)


def test_outage_is_logged_once_and_files_are_uploaded_later(home, bucket, bucket_server, monkeypatch):
    monkeypatch.setattr(bucket_storage, "SYNC_INTERVAL_S", 0.01)
    messages = []
    with home.syncing_up(Retry(log=messages.append)):
        bucket_server.down = 503
        (home.folder / "events.jsonl").write_text("1", encoding="utf-8")
        while not messages:
            pass
        bucket_server.healthy()
        while len(messages) < 2:
            pass
    assert "503" in messages[0] and "uploaded later" in messages[0] and "recovered" in messages[1]
    assert open_store(bucket).get("runs/r/events.jsonl") == b"1"


def test_lasting_outage_fails_with_hint(home, bucket_server):
    with pytest.raises(CheckpointError, match="hint: rerun the command"), home.syncing_up(Retry(total_s=0)):
        (home.folder / "result.json").write_text("1", encoding="utf-8")
        bucket_server.down = 503


def test_bucket_error_does_not_mask_original_error(home, bucket_server):
    messages = []
    with pytest.raises(ZeroDivisionError), home.syncing_up(Retry(log=messages.append)):
        (home.folder / "diverged.json").write_text("1", encoding="utf-8")
        bucket_server.down = 503
        _ = 1 / 0
    assert messages[0].startswith("warning:") and str(home.folder) in messages[0] and home.location in messages[0]


@pytest.mark.parametrize("status", [400, 403])
def test_stop_request_arrives_after_non_transient_error(status, home, bucket, bucket_server, monkeypatch):
    monkeypatch.setattr(bucket_storage, "SYNC_INTERVAL_S", 0.01)
    messages = []
    with home.syncing_up(Retry(log=messages.append)):
        bucket_server.down = status
        wait_until(lambda: messages, "a warning", timeout_s=20)
        bucket_server.healthy()
        open_store(bucket).put("runs/r/stop", b"")
        wait_until(home.is_stop_requested, "the stop", timeout_s=20)
    assert messages[0].startswith(f"warning: reading {home.location}/stop failed") and str(status) in messages[0]


def test_stop_request_arrives_while_upload_hangs(home, bucket, monkeypatch):
    monkeypatch.setattr(bucket_storage, "SYNC_INTERVAL_S", 0.01)
    sending = []

    def send(**options: bool) -> None:
        sending.append(options)
        wait_until(home.is_stop_requested, "the stop", timeout_s=20)

    monkeypatch.setattr(home._mirror, "push", send)
    with home.syncing_up(Retry()):
        wait_until(lambda: sending, "an upload", timeout_s=20)
        open_store(bucket).put("runs/r/stop", b"")
        wait_until(home.is_stop_requested, "the stop", timeout_s=10)


def test_rename_keeps_hidden_checkpoint_files_and_drops_lease(home, bucket):
    store, metadata = open_store(bucket), f"{checkpoint_name(2)}/shards/.metadata"
    store.put(f"runs/r/{metadata}", b"1")
    with home.write_lock():
        home.rename("r.1")
    assert store.list_all("runs") == [f"runs/r.1/{metadata}"]


def test_fetch_replaces_stale_files_of_same_step(home, tmp_path):
    commit(home, tmp_path, 2)
    shards = home.folder / checkpoint_name(2) / "shards"
    for name in ("0.pt", ".metadata"):
        (shards / name).write_text("stale", encoding="utf-8")
    home.checkpoints.fetch(checkpoint_name(2), lambda files: files)
    assert {path.name: path.read_text(encoding="utf-8") for path in shards.iterdir()} == {"0.pt": "2"}
