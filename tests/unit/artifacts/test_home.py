"""What a run may rely on wherever it lives: a folder that all machines see, or a bucket with a copy on each."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from lmray.errors import CapacityError, CheckpointError
from lmray.runs import bucket_storage, lease
from lmray.runs.archive import set_aside
from lmray.runs.checkpoints import checkpoint_name
from lmray.runs.storage import Home, run_home
from lmray.storage.files import MANIFEST, read_sealed, seal
from lmray.storage.retry import Patience
from lmray.storage.store import open_store

PATIENCE = Patience(total_s=0)


@pytest.fixture(params=["folder", "bucket"])
def storage(request, tmp_path) -> str:
    return str(tmp_path / "shared") if request.param == "folder" else request.getfixturevalue("bucket")


@pytest.fixture
def machine(storage, tmp_path, monkeypatch):
    """Where the run lives, for a process on the machine of that name."""

    def home(name: str = "one") -> Home:
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / name))
        return run_home(SimpleNamespace(name="r", storage=storage))

    return home


@pytest.fixture
def objects(storage):
    """The store itself, to look at and to spoil."""
    return open_store(storage)


def part(folder: Path, step: int, rank: int = 0) -> Path:
    """A rank's sealed part of a checkpoint."""
    path = folder / f"part-{step}-{rank}"
    (path / "shards").mkdir(parents=True)
    (path / "shards" / f"{rank}").write_text(f"{step}", encoding="utf-8")
    seal(path, step=step)
    return path


def commit(home: Home, scratch: Path, *steps: int) -> None:
    home.folder.mkdir(parents=True, exist_ok=True)
    for step in steps:
        home.commit(part(scratch, step), step)


def held(objects) -> list[str]:
    return [one for one in objects.folders("runs/r") if "checkpoint" in one]


def test_a_checkpoint_is_whole_on_every_machine(machine, tmp_path):
    commit(machine(), tmp_path, 2, 4)
    other = machine("other")
    other.bring()
    found = other.newest_good(print)
    assert found == other.folder / checkpoint_name(4)
    assert read_sealed(found)["step"] == 4
    assert (found / "shards" / "0").read_text(encoding="utf-8") == "4"


def test_parts_of_all_ranks_are_one_and_each_machine_has_all_of_it(machine, tmp_path):
    one, other = machine(), machine("other")
    one.folder.mkdir(parents=True, exist_ok=True)
    parts, name = [part(tmp_path, 2, rank) for rank in (0, 1)], one.begin(2)
    one.add_part(parts[0], name, 0)
    with pytest.raises(FileNotFoundError):
        one.commit_parts(name, 2, num_parts=2)
    other.add_part(parts[1], name, 1)
    one.commit_parts(name, 2, num_parts=2)
    one.commit_parts(name, 2, num_parts=2)  # again, as where only the last of it failed
    for home, own in ((one, parts[0]), (other, parts[1])):
        home.adopt(own, name)
    assert one.newest_good(print) == one.folder / checkpoint_name(2)
    for home in (one, other):
        folder = home.here(home.folder / checkpoint_name(2))
        assert list(read_sealed(folder)["files"]) == ["shards/0", "shards/1"]
        assert {path.name for path in folder.iterdir()} == {MANIFEST, "shards"}


def test_older_ones_go(machine, objects, tmp_path):
    home = machine()
    commit(home, tmp_path, 2, 4, 6)
    home.remove_old()
    assert held(objects) == [checkpoint_name(4), checkpoint_name(6)]
    assert sorted(path.name for path in home.folder.glob("checkpoint-*")) == held(objects)


@pytest.mark.parametrize(
    ("file", "found"), [(MANIFEST, "no readable manifest"), ("shards/0", "is missing or not what")]
)
def test_the_newest_good_one_is_taken_and_a_spoilt_one_set_aside(machine, objects, tmp_path, file, found):
    home, said = machine(), []
    commit(home, tmp_path, 2, 4)
    objects.put(f"runs/r/{checkpoint_name(4)}/{file}", b"{")
    other = machine("other")
    assert other.newest_good(said.append) == other.folder / checkpoint_name(2)
    assert len(said) == 1 and found in said[0]
    assert "checkpoint-00000004 is set aside, going on from checkpoint-00000002" in said[0]
    assert held(objects) == [checkpoint_name(2), f"rejected-{checkpoint_name(4)}"]
    commit(other, tmp_path, 5)
    other.remove_old()
    assert held(objects) == [checkpoint_name(2), checkpoint_name(5)]


def test_content_that_is_not_what_the_manifest_says_is_noticed(machine, objects, tmp_path):
    commit(machine(), tmp_path, 2)
    objects.put(f"runs/r/{checkpoint_name(2)}/shards/0", b"3")
    with pytest.raises(CheckpointError, match="no checkpoint of this run is good"):
        machine("other").newest_good(print)
    assert held(objects) == [checkpoint_name(2)], "nothing is moved"


def test_none_at_all_is_a_fresh_start(machine):
    home = machine()
    home.bring()
    home.folder.mkdir(parents=True, exist_ok=True)
    assert home.newest_good(print) is None


def test_a_second_writer_is_kept_out_on_each_machine(machine, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_S", 0.01)
    monkeypatch.setattr(lease, "LOOK_S", 0.05)
    with machine().only_writer():
        for name in ("one", "other"):
            with pytest.raises(CapacityError, match="another process is running this run"), machine(name).only_writer():
                pass
    with machine("other").only_writer():
        pass


def test_a_stop_is_heard_on_every_machine_and_forgotten(machine, monkeypatch):
    monkeypatch.setattr(bucket_storage, "EVERY_S", 0.01)
    driver, worker = machine(), machine("other")
    for home in (driver, worker):
        home.folder.mkdir(parents=True, exist_ok=True)
    with worker.kept(PATIENCE):
        assert not worker.is_asked_to_stop()
        driver.ask_to_stop()
        while not worker.is_asked_to_stop():
            pass
    driver.forget_stop()
    with worker.kept(PATIENCE):
        assert not worker.is_asked_to_stop()


def test_a_driver_sees_what_a_worker_writes_and_a_worker_loses_nothing_of_it(machine, monkeypatch):
    monkeypatch.setattr(bucket_storage, "EVERY_S", 0.01)
    driver, worker = machine(), machine("other")
    driver.folder.mkdir(parents=True, exist_ok=True)
    with driver.followed(), worker.kept(PATIENCE):
        worker.folder.mkdir(parents=True, exist_ok=True)
        (worker.folder / "events.jsonl").write_text("1", encoding="utf-8")
        while not (driver.folder / "events.jsonl").is_file():
            pass
        (worker.folder / "result.json").write_text("{}", encoding="utf-8")
    driver.bring()
    assert (driver.folder / "result.json").is_file()


def test_an_earlier_run_is_set_aside_whole_and_comes_back_where_nothing_took_its_place(machine, objects, tmp_path):
    home = machine()
    commit(home, tmp_path, 2)
    objects.put("runs/r/plan.json", b"1")
    with set_aside([home]) as moved:
        assert moved == {home.folder: home.folder.with_name("r.1")}
        assert not home.exists()
        commit(home, tmp_path, 4)
    assert objects.get("runs/r.1/plan.json") == b"1"
    assert (objects.folders("runs/r.1"), held(objects)) == ([checkpoint_name(2)], [checkpoint_name(4)])
    with pytest.raises(ValueError, match="wrong"), set_aside([home]):
        raise ValueError("wrong")
    assert objects.folders("runs") == ["r", "r.1"] and held(objects) == [checkpoint_name(4)]
    assert machine("other").newest_good(print) is not None
