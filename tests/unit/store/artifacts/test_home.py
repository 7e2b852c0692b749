"""Contract of `RunStorage`: in a shared folder, and in a bucket with a mirror on each machine."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from lmray.errors import CapacityError, CheckpointError
from lmray.store.runs import bucket_storage, lease
from lmray.store.runs.archive import archive_runs
from lmray.store.runs.checkpoints import checkpoint_name
from lmray.store.runs.storage import RunStorage, open_run_storage
from lmray.store.storage.files import MANIFEST, verify_manifest, write_manifest
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import open_store

NO_RETRY = Retry(total_s=0)


@pytest.fixture(params=["folder", "bucket"])
def storage(request, tmp_path) -> str:
    return str(tmp_path / "shared") if request.param == "folder" else request.getfixturevalue("bucket")


@pytest.fixture
def machine(storage, tmp_path, monkeypatch):
    """Returns the run's storage as seen from the machine of a given name."""

    def home(name: str = "one") -> RunStorage:
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / name))
        return open_run_storage(SimpleNamespace(name="r", storage=storage))

    return home


@pytest.fixture
def objects(storage):
    """The underlying store, for inspecting and corrupting files."""
    return open_store(storage)


def part(folder: Path, step: int, rank: int = 0) -> Path:
    """A rank's finished part of a checkpoint."""
    path = folder / f"part-{step}-{rank}"
    (path / "shards").mkdir(parents=True)
    (path / "shards" / f"{rank}.pt").write_text(f"{step}", encoding="utf-8")
    write_manifest(path, step=step)
    return path


def commit(home: RunStorage, scratch: Path, *steps: int) -> None:
    home.folder.mkdir(parents=True, exist_ok=True)
    for step in steps:
        home.commit(part(scratch, step), step)


def stored_checkpoints(objects) -> list[str]:
    return [one for one in objects.folders("runs/r") if "checkpoint" in one]


def test_checkpoint_is_complete_on_every_machine(machine, tmp_path):
    commit(machine(), tmp_path, 2, 4)
    other = machine("other")
    other.pull()
    found = other.find_latest_valid(print)
    assert found == other.folder / checkpoint_name(4)
    assert verify_manifest(found)["step"] == 4
    assert (found / "shards" / "0.pt").read_text(encoding="utf-8") == "4"


def test_parts_of_all_ranks_form_one_checkpoint_on_every_machine(machine, tmp_path):
    one, other = machine(), machine("other")
    one.folder.mkdir(parents=True, exist_ok=True)
    parts, name = [part(tmp_path, 2, rank) for rank in (0, 1)], one.begin_checkpoint(2)
    one.add_part(parts[0], name, 0)
    with pytest.raises(FileNotFoundError):
        one.commit_parts(name, 2, num_parts=2)
    other.add_part(parts[1], name, 1)
    one.commit_parts(name, 2, num_parts=2)
    one.commit_parts(name, 2, num_parts=2)  # a retry after only the last operation failed
    for home, own in ((one, parts[0]), (other, parts[1])):
        home.cache_part(own, name)
    assert one.find_latest_valid(print) == one.folder / checkpoint_name(2)
    for home in (one, other):
        folder = home.localize(home.folder / checkpoint_name(2))
        assert list(verify_manifest(folder)["files"]) == ["shards/0.pt", "shards/1.pt"]
        assert {path.name for path in folder.iterdir()} == {MANIFEST, "shards"}


def test_old_checkpoints_are_removed(machine, objects, tmp_path):
    home = machine()
    commit(home, tmp_path, 2, 4, 6)
    home.remove_old_checkpoints()
    assert stored_checkpoints(objects) == [checkpoint_name(4), checkpoint_name(6)]
    assert sorted(path.name for path in home.folder.glob("checkpoint-*")) == stored_checkpoints(objects)


@pytest.mark.parametrize(
    ("file", "found"), [(MANIFEST, "unreadable manifest"), ("shards/0.pt", "is missing or does not match")]
)
def test_resume_uses_latest_valid_and_rejects_corrupt_checkpoint(machine, objects, tmp_path, file, found):
    home, messages = machine(), []
    commit(home, tmp_path, 2, 4)
    objects.put(f"runs/r/{checkpoint_name(4)}/{file}", b"{")
    other = machine("other")
    assert other.find_latest_valid(messages.append) == other.folder / checkpoint_name(2)
    assert len(messages) == 1 and found in messages[0]
    assert "rejected checkpoint-00000004" in messages[0] and "from checkpoint-00000002" in messages[0]
    assert stored_checkpoints(objects) == [checkpoint_name(2), f"rejected-{checkpoint_name(4)}"]
    commit(other, tmp_path, 5)
    other.remove_old_checkpoints()
    assert stored_checkpoints(objects) == [checkpoint_name(2), checkpoint_name(5)]


def test_content_that_does_not_match_manifest_is_detected(machine, objects, tmp_path):
    commit(machine(), tmp_path, 2)
    objects.put(f"runs/r/{checkpoint_name(2)}/shards/0.pt", b"3")
    with pytest.raises(CheckpointError, match="no valid checkpoint"):
        machine("other").find_latest_valid(print)
    assert stored_checkpoints(objects) == [checkpoint_name(2)], "nothing is moved"


def test_no_checkpoint_starts_fresh(machine):
    home = machine()
    home.pull()
    home.folder.mkdir(parents=True, exist_ok=True)
    assert home.find_latest_valid(print) is None


def test_write_lock_excludes_writers_on_every_machine(machine, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_INTERVAL_S", 0.01)
    monkeypatch.setattr(lease, "POLL_INTERVAL_S", 0.05)
    with machine().write_lock():
        for name in ("one", "other"):
            with pytest.raises(CapacityError, match="another process"), machine(name).write_lock():
                pass
    with machine("other").write_lock():
        pass


def test_stop_request_reaches_every_machine_and_can_be_cleared(machine, monkeypatch):
    monkeypatch.setattr(bucket_storage, "SYNC_INTERVAL_S", 0.01)
    driver, worker = machine(), machine("other")
    for home in (driver, worker):
        home.folder.mkdir(parents=True, exist_ok=True)
    with worker.syncing_up(NO_RETRY):
        assert not worker.is_stop_requested()
        driver.request_stop()
        while not worker.is_stop_requested():
            pass
    driver.clear_stop()
    with worker.syncing_up(NO_RETRY):
        assert not worker.is_stop_requested()


def test_driver_sees_files_that_worker_writes(machine, monkeypatch):
    monkeypatch.setattr(bucket_storage, "SYNC_INTERVAL_S", 0.01)
    driver, worker = machine(), machine("other")
    driver.folder.mkdir(parents=True, exist_ok=True)
    with driver.syncing_down(), worker.syncing_up(NO_RETRY):
        worker.folder.mkdir(parents=True, exist_ok=True)
        (worker.folder / "events.jsonl").write_text("1", encoding="utf-8")
        while not (driver.folder / "events.jsonl").is_file():
            pass
        (worker.folder / "result.json").write_text("{}", encoding="utf-8")
    driver.pull()
    assert (driver.folder / "result.json").is_file()


def test_archived_run_is_complete_and_restored_after_failure(machine, objects, tmp_path):
    home = machine()
    commit(home, tmp_path, 2)
    objects.put("runs/r/plan.json", b"1")
    with archive_runs([home]) as moved:
        assert moved == {home.folder: home.folder.with_name("r.1")}
        assert not home.exists()
        commit(home, tmp_path, 4)
    assert objects.get("runs/r.1/plan.json") == b"1"
    assert (objects.folders("runs/r.1"), stored_checkpoints(objects)) == ([checkpoint_name(2)], [checkpoint_name(4)])
    with pytest.raises(ValueError, match="wrong"), archive_runs([home]):
        raise ValueError("wrong")
    assert objects.folders("runs") == ["r", "r.1"] and stored_checkpoints(objects) == [checkpoint_name(4)]
    assert machine("other").find_latest_valid(print) is not None
