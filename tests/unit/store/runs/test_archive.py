"""Archiving an earlier run, and restoring it if nothing replaced it."""

from __future__ import annotations

import os

import pytest

from lmray.errors import CapacityError
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import archive_files, archive_runs
from lmray.store.runs.storage import FolderRunStorage, make_run_storage
from lmray.store.runs.written import keep_edited_files
from lmray.store.storage.files import write_atomic, write_lock
from lmray.store.storage.store import open_store


@pytest.fixture
def run(tmp_path):
    folder = tmp_path / "runs" / "mine"
    folder.mkdir(parents=True)
    (folder / "plan.json").write_text("1")
    return folder


def test_each_archived_run_gets_the_next_number(run):
    for number in (1, 2):
        with archive_runs([run, run.with_name("not-there")]) as moved:
            assert moved == {run: run.with_name(f"mine.{number}")} and not run.exists()
            run.mkdir()
            (run / "plan.json").write_text(str(number + 1))
    assert [(run.with_name(name) / "plan.json").read_text() for name in ("mine.1", "mine.2", "mine")] == ["1", "2", "3"]


def test_failure_before_new_run_restores_the_archived_one(run):
    with pytest.raises(ValueError, match="wrong"), archive_runs([run]):
        raise ValueError("wrong")
    assert [one.name for one in run.parent.iterdir()] == ["mine"] and (run / "plan.json").read_text() == "1"


def test_failure_after_new_run_keeps_both(run):
    with pytest.raises(ValueError, match="late"), archive_runs([run]):
        run.mkdir()
        raise ValueError("late")
    assert sorted(one.name for one in run.parent.iterdir()) == ["mine", "mine.1"]


def test_locked_run_is_not_archived(run):
    with write_lock(run), pytest.raises(CapacityError, match="another process"), archive_runs([run]):
        pass
    assert run.is_dir()


def finish_run(folder):
    write_atomic(folder / "errors-tuned.csv", "row")
    write_atomic(folder / "errors-tuned.json", "{}")
    write_atomic(folder / "adapter" / "adapter_model.safetensors", "weights")
    RunFolder(folder).write_result({"status": "succeeded"})


def test_edits_of_a_linked_run_are_kept_and_it_can_be_archived(tmp_path):
    finish_run(tmp_path / "disk")
    linked = tmp_path / "runs" / "e"
    linked.parent.mkdir()
    linked.symlink_to(tmp_path / "disk")
    (linked / "errors-tuned.csv").write_text("corrected")
    weights = linked / "adapter" / "adapter_model.safetensors"
    weights.write_text("changed")
    os.utime(weights, (1, 1))

    keep_edited_files(linked)
    assert sorted(path.read_text() for path in (tmp_path / "disk").rglob("*.edited-*")) == ["changed", "corrected"]
    assert (archive_files(FolderRunStorage(linked)) / "errors-tuned.csv").read_text() == "corrected"


def test_files_of_the_user_in_a_buckets_mirror_outlast_attempts_and_archives(bucket):
    storage = make_run_storage(open_store(bucket, retry=None), "runs/e")
    storage.pull()
    finish_run(storage.folder)
    storage.push()
    left = storage.sibling("e.1").folder / "errors-tuned.csv"
    for path in (storage.folder / "notes.txt", left):
        write_atomic(path, "mine")

    storage.pull()
    assert archive_files(storage).name == "e.2"
    assert (storage.folder / "notes.txt").read_text() == left.read_text() == "mine"
