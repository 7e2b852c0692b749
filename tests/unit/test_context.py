"""`LocalContext`: reporting, committing, resuming, and waiting for unavailable storage."""

from __future__ import annotations

import errno
import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmray.context import LocalContext, Result, RunContext
from lmray.errors import CheckpointError
from lmray.store.metrics.events import read_events
from lmray.store.runs.checkpoints import checkpoint_name, list_committed
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import MANIFEST, verify_manifest
from lmray.store.storage.retry import Retry


@pytest.fixture(params=["folder", "bucket"])
def ctx(request, tmp_path) -> LocalContext:
    """A context on a folder and one on a bucket: programs see no difference."""
    storage = str(tmp_path / "shared") if request.param == "folder" else request.getfixturevalue("bucket")
    home = open_run_storage(SimpleNamespace(name="run", storage=storage))
    return LocalContext(home.folder, scratch=tmp_path / "scratch", run_storage=home)


def save(ctx: LocalContext, step: int, metrics: dict[str, float] | None = None) -> None:
    """Reports `step` and commits a checkpoint of it."""
    ctx.report(step, metrics or {})
    folder = ctx.scratch / checkpoint_name(step)
    folder.mkdir()
    (folder / "weights").write_text(str(step), encoding="utf-8")
    ctx.commit(step, folder, run_key="key")


def test_local_context_is_a_single_process_run_context(ctx):
    port: RunContext = ctx
    assert (port.rank, port.world_size, port.device, port.threads) == (0, 1, "cpu", 1)
    assert port.folder.is_dir()
    assert port.scratch.is_dir()
    assert port.resume_from() is None


def test_a_report_is_in_the_event_log_when_the_call_returns(ctx):
    ctx.report(1, {"train.loss": 0.5})
    (event,) = read_events(ctx.folder / "events.jsonl")
    assert (event["step"], event["train.loss"]) == (1, 0.5)


def test_a_checkpoint_is_committed_when_the_call_returns(ctx):
    save(ctx, 5)
    found = ctx.resume_from()
    assert found == ctx.folder / "checkpoint-00000005"
    assert (found / "weights").read_text(encoding="utf-8") == "5"
    manifest = verify_manifest(found)
    assert (manifest["step"], manifest["run_key"]) == (5, "key")


def test_the_last_two_checkpoints_stay_in_the_order_of_steps(ctx):
    for step in (5, 10, 100):
        save(ctx, step)
    assert [path.name for path in list_committed(ctx.folder)] == ["checkpoint-00000010", "checkpoint-00000100"]
    assert ctx.resume_from() == ctx.folder / "checkpoint-00000100"


def test_folder_without_a_manifest_is_not_a_checkpoint(ctx):
    save(ctx, 5)
    shutil.copytree(ctx.folder / checkpoint_name(5), ctx.folder / checkpoint_name(10))
    (ctx.folder / checkpoint_name(10) / MANIFEST).unlink()
    assert ctx.resume_from() == ctx.folder / "checkpoint-00000005"


def test_new_context_resumes_the_run_in_its_folder(ctx, tmp_path):
    save(ctx, 5, {"train.loss": 0.5})
    again = LocalContext(ctx.folder, scratch=tmp_path / "other", run_storage=ctx.run_storage)
    assert again.resume_from() == ctx.resume_from()
    again.report(6, {})
    assert [event["step"] for event in read_events(ctx.folder / "events.jsonl")] == [5, 6]


def test_stop_request_reaches_the_program(tmp_path):
    asked = []
    ctx = LocalContext(tmp_path / "run", scratch=tmp_path / "scratch", stop=lambda: bool(asked))
    assert ctx.sync_stop_signal() == "continue"
    asked.append(True)
    assert ctx.sync_stop_signal() == "stop"


def test_a_result_is_one_json_object():
    plain = Result("succeeded", "run", "calls@123456789abc", {"eval.loss": 0.5}, 1.23456)
    assert json.loads(json.dumps(plain.to_json())) == {
        "status": "succeeded",
        "run": "run",
        "artifact": "calls@123456789abc",
        "metrics": {"eval.loss": 0.5},
        "seconds": 1.235,
    }
    assert Result("failed", "run", details={"trials": 3}).to_json()["details"] == {"trials": 3}


class Store:
    """A run folder that can be made unavailable, and a clock that only advances by sleeping."""

    def __init__(self, tmp_path: Path):
        self.now, self.said, self.returns_at = 0.0, [], float("inf")
        self.folder, self.elsewhere = tmp_path / "run", tmp_path / "elsewhere"
        patience = Retry(log=self.said.append, clock=lambda: self.now, sleep=self.sleep)
        self.ctx = LocalContext(self.folder, scratch=tmp_path / "scratch", retry=patience)

    def take_away(self) -> None:
        self.folder.rename(self.elsewhere)

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        if self.now >= self.returns_at and self.elsewhere.exists():
            self.elsewhere.rename(self.folder)

    def steps(self) -> list[int]:
        return [event["step"] for event in read_events(self.folder / "events.jsonl")]


@pytest.fixture
def store(tmp_path) -> Store:
    return Store(tmp_path)


def test_training_continues_during_a_storage_outage_and_loses_no_event(store):
    store.ctx.report(1, {})
    store.take_away()
    store.ctx.report(2, {})
    store.ctx.report(3, {})
    store.elsewhere.rename(store.folder)
    store.ctx.report(4, {})
    assert store.steps() == [1, 2, 3, 4]
    assert len(store.said) == 2 and "No such file" in store.said[0] and "no line is missing" in store.said[1]
    assert store.now == 0


def test_buffered_events_are_dropped_when_a_new_attempt_repeats_their_steps(store):
    save(store.ctx, 1)
    store.take_away()
    store.ctx.report(2, {})
    store.elsewhere.rename(store.folder)
    store.ctx.resume_from()
    store.ctx.report(2, {})
    assert store.steps() == [1, 2]


def test_commit_waits_out_a_storage_outage(store):
    save(store.ctx, 1)
    store.take_away()
    store.returns_at = 60
    store.ctx.report(2, {})
    save(store.ctx, 3)
    assert store.steps() == [1, 2, 3]
    assert store.ctx.resume_from() == store.folder / "checkpoint-00000003"
    assert len(store.said) == 3 and store.now >= 60


def test_lasting_outage_ends_the_run_and_names_the_last_checkpoint(store):
    save(store.ctx, 1)
    store.take_away()
    with pytest.raises(CheckpointError, match="checkpoint-00000001 is intact") as caught:
        save(store.ctx, 2)
    assert "same command resumes" in str(caught.value) and not store.folder.exists(), "nothing is made in its place"
    store.elsewhere.rename(store.folder)
    assert store.ctx.resume_from() == store.folder / "checkpoint-00000001"


def test_full_disk_leaves_no_partial_checkpoint(store, monkeypatch):
    save(store.ctx, 1)

    def full(source, target, **_):
        target.mkdir()
        (target / "weights").write_bytes(b"half")
        raise shutil.Error([(source, target, "[Errno 28] No space left on device")])

    with monkeypatch.context() as patch, pytest.raises(CheckpointError, match="No space left"):
        patch.setattr(shutil, "copytree", full)
        save(store.ctx, 2)
    assert [path.name for path in list_committed(store.folder)] == ["checkpoint-00000001"]
    assert not list(store.folder.glob(".*.tmp"))
    assert store.ctx.resume_from() == store.folder / "checkpoint-00000001"


def test_unavailable_storage_is_not_a_stop_request(tmp_path):
    def away() -> bool:
        raise OSError(errno.ESTALE, "Stale file handle")

    assert not LocalContext(tmp_path / "run", scratch=tmp_path / "scratch", stop=away).is_stop_requested()


def test_permanent_event_log_error_is_raised(ctx):
    (ctx.folder / "events.jsonl").mkdir()
    with pytest.raises(IsADirectoryError):
        ctx.report(1, {})
