"""What only a bucket needs: it may be away, a writer may lose its run, and an upload may be cut off anywhere."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lmray.errors import CapacityError, CheckpointError
from lmray.runs import bucket_storage
from lmray.runs.bucket_storage import BucketHome
from lmray.runs.checkpoints import checkpoint_name
from lmray.runs.lease import FREE
from lmray.runs.storage import run_home
from lmray.storage.files import MANIFEST
from lmray.storage.retry import Patience, StoreAwayError
from lmray.storage.store import open_store
from lmray.testing.waiting import wait_until
from tests.unit.artifacts.test_home import commit, part


@pytest.fixture
def home(bucket) -> BucketHome:
    return run_home(SimpleNamespace(name="r", storage=bucket))


def put_keys(server) -> list[str]:
    return [one.split("/runs/r/")[1] for one in server.requests if one.startswith("PUT")]


def test_a_checkpoint_counts_last_after_the_events_up_to_it(home, bucket_server, tmp_path):
    home.folder.mkdir(parents=True)
    (home.folder / "events.jsonl").write_text("1", encoding="utf-8")
    bucket_server.requests.clear()
    commit(home, tmp_path, 2)
    keys = put_keys(bucket_server)
    assert keys.index("events.jsonl") < keys.index(f"{checkpoint_name(2)}/{MANIFEST}") == len(keys) - 1


def test_an_upload_that_was_cut_off_is_no_checkpoint_and_goes(home, bucket, tmp_path):
    commit(home, tmp_path, 2)
    home.add_part(part(tmp_path, 4), home.begin(4), 0)
    assert home.newest_good(print) == home.folder / checkpoint_name(2)
    assert open_store(bucket).folders("runs/r") == [checkpoint_name(2)]


def test_an_upload_that_failed_half_way_goes_on_where_it_was(home, bucket_server, tmp_path):
    source = part(tmp_path, 2)
    (source / "weights").write_text("w", encoding="utf-8")
    home.folder.mkdir(parents=True)
    name = home.begin(2)
    bucket_server.requests.clear()
    put = home._store.put

    def fails(key, content):
        put(key, content)
        if key.endswith("shards/0"):
            bucket_server.down = 503

    home.checkpoints._store = SimpleNamespace(put=fails)
    with pytest.raises(StoreAwayError):
        home.add_part(source, name, 0)
    bucket_server.healthy()
    bucket_server.requests.clear()
    home.add_part(source, name, 0)
    assert f"{name}/shards/0" not in put_keys(bucket_server)


def test_a_writer_that_lost_its_run_stops_before_the_next_manifest(home, bucket, tmp_path):
    with home.only_writer():
        commit(home, tmp_path, 2)
        open_store(bucket).put("runs/r/.lock", FREE)
        with pytest.raises(CapacityError, match="another process is running this run"):
            commit(home, tmp_path, 4)
    assert home.newest_good(print) == home.folder / checkpoint_name(2)


def test_a_bucket_that_is_away_is_said_once_and_nothing_is_missing_after(home, bucket, bucket_server, monkeypatch):
    monkeypatch.setattr(bucket_storage, "EVERY_S", 0.01)
    said = []
    with home.kept(Patience(say=said.append)):
        bucket_server.down = 503
        (home.folder / "events.jsonl").write_text("1", encoding="utf-8")
        while not said:
            pass
        bucket_server.healthy()
        while len(said) < 2:
            pass
    assert "the run goes on, its files wait" in said[0] and "done, no file is missing" in said[1]
    assert open_store(bucket).get("runs/r/events.jsonl") == b"1"


def test_a_bucket_that_stays_away_ends_it_with_what_to_do(home, bucket_server):
    with pytest.raises(CheckpointError, match="the same command goes on"), home.kept(Patience(total_s=0)):
        (home.folder / "result.json").write_text("1", encoding="utf-8")
        bucket_server.down = 503


def test_the_failure_of_the_work_is_not_hidden_by_that_of_the_bucket(home, bucket_server):
    said = []
    with pytest.raises(ZeroDivisionError), home.kept(Patience(say=said.append)):
        (home.folder / "diverged.json").write_text("1", encoding="utf-8")
        bucket_server.down = 503
        _ = 1 / 0
    assert "tells of the failure is not in s3://" in said[0]


@pytest.mark.parametrize("status", [400, 403])
def test_a_stop_arrives_after_an_error_that_is_not_transient(status, home, bucket, bucket_server, monkeypatch):
    monkeypatch.setattr(bucket_storage, "EVERY_S", 0.01)
    said = []
    with home.kept(Patience(say=said.append)):
        bucket_server.down = status
        wait_until(lambda: said, "a warning", timeout_s=20)
        bucket_server.healthy()
        open_store(bucket).put("runs/r/stop", b"")
        wait_until(home.is_asked_to_stop, "the stop", timeout_s=20)
    assert said[0].startswith(f"warning: reading {home.place}/stop failed and is retried") and str(status) in said[0]


def test_a_stop_arrives_while_an_upload_hangs(home, bucket, monkeypatch):
    monkeypatch.setattr(bucket_storage, "EVERY_S", 0.01)
    sending = []

    def send(*, passing: bool = False) -> None:
        sending.append(passing)
        wait_until(home.is_asked_to_stop, "the stop", timeout_s=20)

    monkeypatch.setattr(home._copy, "send", send)
    with home.kept(Patience()):
        wait_until(lambda: sending, "an upload", timeout_s=20)
        open_store(bucket).put("runs/r/stop", b"")
        wait_until(home.is_asked_to_stop, "the stop", timeout_s=10)


def test_a_renamed_run_keeps_the_hidden_files_of_its_checkpoints_and_no_lease(home, bucket):
    store, metadata = open_store(bucket), f"{checkpoint_name(2)}/shards/.metadata"
    store.put(f"runs/r/{metadata}", b"1")
    with home.only_writer():
        home.move("r.1")
    assert store.list_all("runs") == [f"runs/r.1/{metadata}"]


def test_a_fetch_replaces_what_another_attempt_left_of_the_same_step(home, tmp_path):
    commit(home, tmp_path, 2)
    shards = home.folder / checkpoint_name(2) / "shards"
    for name in ("0", ".metadata"):
        (shards / name).write_text("stale", encoding="utf-8")
    home.checkpoints.fetch(checkpoint_name(2), lambda files: files)
    assert {path.name: path.read_text(encoding="utf-8") for path in shards.iterdir()} == {"0": "2"}
