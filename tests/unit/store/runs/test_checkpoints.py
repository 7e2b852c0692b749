"""Checkpoint folders after a kill, and how the next attempt resumes from them."""

from __future__ import annotations

from pathlib import Path

import pytest

from lmray.errors import CheckpointError
from lmray.store.runs.checkpoints import (
    add_part,
    checkpoint_name,
    clean_up,
    commit,
    commit_parts,
    find_latest_valid,
    list_committed,
    make_staging_path,
    remove_old,
)
from lmray.store.storage.files import MANIFEST, write_json, write_manifest


def checkpoint(folder: Path, step: int) -> Path:
    path = folder / checkpoint_name(step)
    path.mkdir(parents=True)
    (path / "weights.pt").write_text(str(step), encoding="utf-8")
    write_manifest(path, step=step)
    return path


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def test_commit_creates_folder_named_after_step(tmp_path):
    commit(checkpoint(tmp_path / "scratch", 3), tmp_path, 7)
    assert names(tmp_path) == ["checkpoint-00000007", "scratch"]


def test_commit_does_not_recreate_missing_run_folder(tmp_path):
    with pytest.raises(OSError, match="No such file"):
        commit(checkpoint(tmp_path / "scratch", 3), tmp_path / "mount" / "run", 3)
    assert names(tmp_path) == ["scratch"]


def test_clean_up_keeps_latest_checkpoints_and_removes_temporary_files(tmp_path):
    for step in (2, 4, 6):
        checkpoint(tmp_path, step)
    (tmp_path / ".checkpoint-00000010.host-1-00000000.tmp" / "adapter").mkdir(parents=True)
    (tmp_path / "adapter").mkdir()
    (tmp_path / "adapter" / ".weights.host-1-00000000.tmp").write_bytes(b"half")
    (tmp_path / "events.jsonl").write_bytes(b"")
    clean_up(tmp_path)
    assert names(tmp_path) == ["adapter", "checkpoint-00000004", "checkpoint-00000006", "events.jsonl"]
    assert names(tmp_path / "adapter") == []


def test_resume_uses_latest_valid_and_rejects_newer_corrupt_ones(tmp_path):
    messages = []
    for step in (2, 4, 6):
        checkpoint(tmp_path, step)
    (tmp_path / "checkpoint-00000004" / "weights.pt").unlink()
    (tmp_path / "checkpoint-00000006" / MANIFEST).write_text("{", encoding="utf-8")
    assert find_latest_valid(tmp_path, messages.append) == tmp_path / "checkpoint-00000002"
    assert "unreadable manifest" in messages[0] and "rejected checkpoint-00000006" in messages[0]
    assert "weights.pt: is missing" in messages[1] and "resuming from checkpoint-00000002" in messages[1]
    assert [path.name for path in list_committed(tmp_path)] == ["checkpoint-00000002"]
    assert {"rejected-checkpoint-00000004", "rejected-checkpoint-00000006"} <= set(names(tmp_path))
    checkpoint(tmp_path, 5)
    remove_old(tmp_path)
    assert names(tmp_path) == ["checkpoint-00000002", "checkpoint-00000005", "rejected-checkpoint-00000006"]


def test_missing_manifest_is_logged_and_previous_checkpoint_is_used(tmp_path):
    messages = []
    for step in (2, 4, 6):
        checkpoint(tmp_path, step)
    (tmp_path / "checkpoint-00000006" / MANIFEST).unlink()
    clean_up(tmp_path)
    assert find_latest_valid(tmp_path, messages.append) == tmp_path / "checkpoint-00000004"
    (warning,) = messages
    assert warning.startswith(f"warning: {tmp_path / 'checkpoint-00000006'}: has no manifest")
    assert "rejected checkpoint-00000006" in warning and "from checkpoint-00000004" in warning
    assert names(tmp_path) == ["checkpoint-00000002", "checkpoint-00000004", "rejected-checkpoint-00000006"]


def test_leftovers_of_killed_writer_are_removed_silently(tmp_path):
    checkpoint(tmp_path, 2)
    half = make_staging_path(tmp_path, 4)
    add_part(checkpoint(tmp_path / "scratch", 4), half, 0)
    clean_up(tmp_path)
    messages = []
    assert find_latest_valid(tmp_path, messages.append) == tmp_path / "checkpoint-00000002"
    assert messages == [] and names(tmp_path) == ["checkpoint-00000002", "scratch"]


def test_commit_fails_until_all_parts_are_visible(tmp_path):
    staging = make_staging_path(tmp_path, 4)
    for rank in (0, 1):
        (tmp_path / "scratch" / str(rank)).mkdir(parents=True)
        write_json(tmp_path / "scratch" / str(rank) / f"of-{rank}.json", rank)
        write_manifest(tmp_path / "scratch" / str(rank), step=4)
    add_part(tmp_path / "scratch" / "0", staging, 0)
    with pytest.raises(FileNotFoundError, match="part-00001"):
        commit_parts(staging, tmp_path, 4, num_parts=2)
    assert list_committed(tmp_path) == []
    add_part(tmp_path / "scratch" / "1", staging, 1)
    commit_parts(staging, tmp_path, 4, num_parts=2)
    assert find_latest_valid(tmp_path, print) == tmp_path / "checkpoint-00000004"
    commit_parts(staging, tmp_path, 4, num_parts=2)  # a retry after only the final fsync failed
    assert find_latest_valid(tmp_path, print) == tmp_path / "checkpoint-00000004"


def test_checkpoint_without_manifest_is_removed_once_passed(tmp_path):
    for step in (2, 4, 6):
        checkpoint(tmp_path, step)
    (tmp_path / "checkpoint-00000004" / MANIFEST).unlink()
    remove_old(tmp_path)
    assert names(tmp_path) == ["checkpoint-00000002", "checkpoint-00000006"]


def test_only_checkpoint_without_manifest_is_an_error(tmp_path):
    (checkpoint(tmp_path, 2) / MANIFEST).unlink()
    clean_up(tmp_path)
    with pytest.raises(CheckpointError, match=r"has no manifest; .*no valid checkpoint"):
        find_latest_valid(tmp_path, print)
    assert names(tmp_path) == ["checkpoint-00000002"]


def test_no_checkpoint_starts_fresh_and_no_valid_one_fails(tmp_path):
    assert find_latest_valid(tmp_path, print) is None
    (checkpoint(tmp_path, 2) / "weights.pt").write_bytes(b"x")
    with pytest.raises(CheckpointError, match="no valid checkpoint"):
        find_latest_valid(tmp_path, print)
    assert names(tmp_path) == ["checkpoint-00000002"]
