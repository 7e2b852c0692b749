"""A removal that is killed at any of its writes is finished by the same command, or by `lmray gc`."""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from lmray.cli import artifacts, gc, runs
from lmray.errors import ArtifactError
from lmray.launcher.job_files import save_log
from lmray.store.artifacts import gc_guard
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.fingerprints import get_fingerprints_key
from lmray.store.runs.checkpoints import remove_old
from lmray.store.runs.layout import TOMBSTONE
from lmray.store.runs.listing import LOCKS
from lmray.store.runs.written import remove_written
from lmray.store.storage import file_store, files
from lmray.store.storage.file_store import FileStore
from tests.support.job_records import save
from tests.support.kills import DEAD_PID, Killed, file_operations
from tests.unit.launcher.removal.test_run_files import finish_run

NOTES = ("runs/a/adapter/README.md", "runs/a/checkpoint-00000001/notes.json", "artifacts/m/.notes")
EDITS = ("runs/a/errors-tuned.csv", "runs/a/job.yaml")


def fill(root: Path) -> None:
    store = FileStore(root)
    finish_run(root / "runs/a", num_checkpoints=3)
    finish_run(root / "runs/b", num_checkpoints=0)
    for lock in LOCKS:  # every run that has trained has them
        store.put(f"runs/a/{lock}", b"")
    for name in "mn":
        version = Artifacts(store).register(name, root / "runs/a/adapter", base={"source": name})
        store.put(get_fingerprints_key(version), bytes(8))
    save_log(store, save(store, "done", 0), "a log")
    for key in (*NOTES, *EDITS):
        store.put(key, b"mine: true")


def list_files(root: Path) -> set[str]:
    """All files but the audit log's and the registry's lock."""
    paths = (key.removeprefix("./") for key in FileStore(root).list_stamps("."))
    return {path for path in paths if not path.startswith("audit/") and ".removal.json" not in path}


def collect(root: Path, before: float = 0) -> None:
    gc.gc(yes=True, store=str(root), before=before)


REMOVALS: dict[str, Callable[[Path], object]] = {
    "runs": lambda root: runs.remove(["b", "a"], yes=True, store=str(root)),
    "artifacts": lambda root: artifacts.remove(["m", "n"], yes=True, store=str(root)),
    "gc": lambda root: collect(root, time.time() + 60),
    "checkpoints": lambda root: remove_old(root / "runs/a"),
    "weights": lambda root: remove_written(FileStore(root), "runs/b", "adapter"),
}


@pytest.fixture
def original(tmp_path, monkeypatch) -> Path:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    fill(tmp_path / "original")
    return tmp_path / "original"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("removal", "by_gc"), [*((name, False) for name in REMOVALS), ("runs", True), ("artifacts", True)]
)
def test_a_killed_removal_is_finished(removal, by_gc, original, tmp_path, monkeypatch):
    remove = REMOVALS[removal]
    whole = Path(shutil.copytree(original, tmp_path / "whole"))
    remove(whole)
    expected = list_files(whole)
    assert expected - list_files(original) <= {
        f"runs/a/{TOMBSTONE}",
        f"runs/a/checkpoint-00000001/{TOMBSTONE}",
    }

    for kill_at in count(1, 6 if by_gc else 1):
        root = Path(shutil.copytree(original, tmp_path / str(kill_at)))
        try:
            with monkeypatch.context() as patch:
                patch.setattr(gc_guard, "describe_process", lambda: files.describe_process() | {"pid": DEAD_PID})
                file_operations(root, lambda: remove(root), kill_at=kill_at)  # noqa: B023
            break
        except Killed:
            pass

        if by_gc:
            collect(root)
            check_nothing_is_half_removed(root, original, whole)
        with suppress(ArtifactError):  # it had finished
            remove(root)
        if any(".tmp" in path for path in list_files(root)):  # a killed write of the lock or the tombstone
            collect(root)
        if by_gc:  # what `gc` has finished is unknown to the command
            remove_one_by_one(removal, root)

        assert all((root / key).read_bytes() == b"mine: true" for key in (*NOTES, *EDITS)), kill_at
        assert list_files(root) == expected, kill_at
    assert kill_at > 2


def check_nothing_is_half_removed(root: Path, original: Path, whole: Path) -> None:
    for folder in ("runs/a", "runs/b"):
        assert list_files(root / folder) - set(LOCKS) in (
            list_files(original / folder) - set(LOCKS),
            list_files(whole / folder),
        )

    registry = Artifacts(FileStore(root))
    versions = [version for name in registry.names() for version in registry.versions(name)]
    assert {path.name for path in root.glob("objects/[!.]*")} == {
        entry["sha256"] for version in versions for entry in version.files.values()
    }


def remove_one_by_one(removal: str, root: Path) -> None:
    for name in "abmn":
        with suppress(ArtifactError):
            (runs if removal == "runs" else artifacts).remove([name], yes=True, store=str(root))


def test_removals_need_no_free_space(original, monkeypatch):
    write_atomic = file_store.write_atomic

    def write_nothing(path: Path, content: bytes) -> None:
        if content:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write_atomic(path, content)

    monkeypatch.setattr(file_store, "write_atomic", write_nothing)
    before = gc_guard._observe_idle(FileStore(original))
    for name in ("runs", "artifacts", "gc"):
        REMOVALS[name](original)

    assert {path for path in list_files(original) if TOMBSTONE not in path and ".lock" not in path} == {*NOTES, *EDITS}
    assert gc_guard._observe_idle(FileStore(original)) != before, "a registration must notice the removal"


def test_gc_removes_what_an_earlier_release_left_of_a_run(original):
    hidden = original / f"runs/.b.{files.platform.node()}-{DEAD_PID}-0123abcd.tmp"
    (original / "runs/b").rename(hidden)
    collect(original)
    assert not hidden.exists() and (original / "runs/a/result.json").is_file()
