"""A run's removal takes what lmray wrote, and nothing else."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from lmray.cli import runs
from lmray.errors import ArtifactError, RunInUseError
from lmray.launcher.job_files import save_job_files
from lmray.launcher.removal import run_files
from lmray.launcher.removal.run_files import check_none_marked, has_remains, list_kept_files
from lmray.launcher.state import JobFiles
from lmray.store.run_folder import RunFolder
from lmray.store.runs.checkpoints import checkpoint_name, find_latest_valid, remove_old
from lmray.store.runs.layout import REMOVAL_MARK, TOMBSTONE
from lmray.store.runs.listing import list_runs, remove_run_files
from lmray.store.runs.written import clear_subfolder, reopen_run
from lmray.store.storage.files import write_atomic, write_manifest
from lmray.store.storage.store import open_store
from tests.support.job_records import save

OWN = ("job.yaml", "adapter/adapter_config.json", "checkpoint-00000002/.metadata", "trials/001/plan.json")
EXPORTED = ("steps/ship.json", "ship/config.json", "ship.1/Modelfile")
FOREIGN = ("notes.json", ".env", ".git/HEAD", "adapter/mine.safetensors", "data/rows.jsonl", "merged/config.json")


@pytest.mark.parametrize("in_bucket", [False, True])
def test_users_files_stay(in_bucket, request, capsys):
    store = open_store(request.getfixturevalue("bucket") if in_bucket else None)
    for path in (*OWN, *EXPORTED, *FOREIGN):
        store.put(f"runs/a/{path}", b"{}")
    link = store.root / "runs/a/latest"
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to("adapter")

    runs.remove(["a"], yes=True, store=store.location, as_json=True)

    assert not any(store.get(f"runs/a/{path}") for path in (*OWN, *EXPORTED))
    assert list_kept_files(store, "a") == sorted([*FOREIGN, "latest"])
    assert not (store.root / "runs/a/trials").exists() and list_runs(store) == []
    printed = capsys.readouterr()
    assert ".env" in printed.err and json.loads(printed.out)["bytes"] == 12


def finish_run(folder: Path, num_checkpoints: int = 1) -> Path:
    """Writes the files of a finished training."""
    for name in (
        "errors-tuned.csv",
        "errors-tuned.json",
        "adapter/adapter_config.json",
        "adapter/adapter_model.safetensors",
    ):
        write_atomic(folder / name, "{}")
    write_atomic(folder / "job.yaml", "kind: train")
    for step in range(1, num_checkpoints + 1):
        write_atomic(folder / checkpoint_name(step) / "adapter.safetensors", "{}")
        write_manifest(folder / checkpoint_name(step))
    RunFolder(folder).write_result({"status": "succeeded"})
    return folder


def list_files(folder: Path) -> list[str]:
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())


def edit(path: Path) -> None:
    """Keeps the size of a file that exists, and gives the file a later time than any list."""
    path.write_text("[]")
    os.utime(path, (2**32, 2**32))


@pytest.fixture
def run() -> Path:
    return finish_run(open_store().root / "runs/a")


@pytest.mark.parametrize(
    "path",
    [
        "errors-tuned.csv",
        "errors-tuned-corrected.csv",
        "answers-mine.jsonl",
        "adapter/adapter_config.json",
        "adapter/adapter_model.safetensors",
        "adapter/config.json",
        "checkpoint-00000001/adapter.safetensors",
        "checkpoint-00000001/notes.json",
    ],
)
def test_an_edited_or_added_file_stays_and_is_named(path, run, capsys):
    edit(run / path)
    RunFolder(run).write_result({"status": "succeeded", "votes": 1})  # a later write does not adopt the file

    runs.remove(["a"], yes=True)

    assert [name for name in list_files(run) if TOMBSTONE not in name] == [path] == list_kept_files(open_store(), "a")
    assert path in capsys.readouterr().err and list_runs(open_store()) == []


def test_a_bucket_keeps_an_edited_sheet(bucket, tmp_path):
    store = open_store(bucket)
    folder = finish_run(tmp_path / "a")
    for path in list_files(folder):
        store.put(f"runs/a/{path}", folder / path)
    store.put("runs/a/checkpoint-00000001/manifest.json", folder / "checkpoint-00000001/manifest.json")
    store.put("runs/a/errors-tuned.csv", b"[]")

    runs.remove(["a"], yes=True, store=store.location)

    assert list(store.list_stamps("runs")) == ["runs/a/errors-tuned.csv"]


def test_without_a_list_the_sheets_stay(run):
    (run / RunFolder.WRITTEN).unlink()
    runs.remove(["a"], yes=True)
    assert list_files(run) == ["errors-tuned.csv"]


def test_a_teams_sheet_goes_without_a_list_too(run):
    (run / RunFolder.WRITTEN).unlink()
    edit(run / "notes.txt")
    remove_run_files(open_store(), "a")
    assert list_files(run) == ["notes.txt"]


def test_a_pruned_checkpoint_leaves_the_users_files(tmp_path, caplog):
    run = finish_run(tmp_path / "a", num_checkpoints=3)
    edit(run / "checkpoint-00000001/notes.json")
    (run / "checkpoint-00000001").with_name("checkpoint-00000001-best").mkdir()
    for _ in range(2):
        remove_old(run)

    assert list_files(run / "checkpoint-00000001") == ["notes.json", TOMBSTONE]
    assert (run / "checkpoint-00000001-best").is_dir() and caplog.text.count("notes.json") == 1
    assert find_latest_valid(run, print) == run / checkpoint_name(3)


def test_a_run_that_is_written_again_keeps_edits(run):
    edit(run / "errors-tuned.csv")
    edit(run / "adapter/README.md")
    reopen_run(run)
    clear_subfolder(run / "adapter")

    (copy,) = run.glob("*.edited-*")
    assert copy.read_text() == (run / "kept-adapter.1/README.md").read_text() == "[]"


@pytest.mark.parametrize(
    ("path", "is_in_the_way"), [("notes.txt", False), ("adapter/README.md", True), ("job.yaml", True)]
)
def test_a_new_run_is_told_of_remains(path, is_in_the_way, run):
    edit(run / path)
    assert not has_remains(open_store(), "a")
    runs.remove(["a"], yes=True)
    assert has_remains(open_store(), "a") is is_in_the_way


@pytest.mark.parametrize("name", ["a", "reader"])
def test_a_job_that_is_submitted_during_the_removal_loses_nothing(name, run, monkeypatch):
    store = open_store()
    job = {"kind": "train", "model": {"source": str(run / "adapter")}}
    before = list_files(run)
    mark = run_files._mark

    def submit_and_mark(store, run_name):
        save_job_files(store, save(store, name, 0, state="waiting"), JobFiles(json.dumps(job), {}))
        mark(store, run_name)
        with pytest.raises(RunInUseError, match="lmray runs remove a"):  # a later job sees the mark
            check_none_marked(store, name, job)

    monkeypatch.setattr(run_files, "_mark", submit_and_mark)
    with pytest.raises(ArtifactError, match="lmray jobs stop"):
        runs.remove(["a"], yes=True)

    assert set(list_files(run)) >= set(before) and not (run / REMOVAL_MARK).exists()
    check_none_marked(store, name, job)
