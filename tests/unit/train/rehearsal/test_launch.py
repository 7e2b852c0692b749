"""Which runs are rehearsed, and that a rehearsal leaves nothing behind."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from lmray.api.runner.checks import check_train
from lmray.errors import ConfigError
from lmray.launcher.preamble import TrainPreamble
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.planning.prepare import prepare_training
from lmray.train.rehearsal import launch
from lmray.train.rehearsal.verdict import Verdict


@pytest.fixture
def long_job(tiny_model, tmp_path, monkeypatch):
    monkeypatch.delenv(launch.VARIABLE)
    monkeypatch.setattr(launch, "LONG_CPU_FLOPS", 1e10)
    rows = write_jsonl(tmp_path / "rows.jsonl", tiny_rows())
    return tiny_job(tiny_model, rows, tmp_path / "store", train__max_steps=10_000, output__artifact="tuned")


def test_only_a_new_long_run_is_rehearsed(long_job, tmp_path, monkeypatch):
    child = Mock(return_value=Verdict("failed", "the head is lost"))
    monkeypatch.setattr(launch, "_run_in_child", child)
    with pytest.raises(ConfigError, match="the head is lost"):
        TrainPreamble(long_job)
    with pytest.raises(ConfigError, match="the head is lost"):
        check_train(long_job, cluster=False, examples=0)

    TrainPreamble(long_job.changed({"train.max_steps": 2}))
    TrainPreamble(long_job, "runs/sweep/trials/first")
    check_train(long_job, cluster=False, examples=0, trial=True)
    with monkeypatch.context() as patch:
        patch.setenv(launch.VARIABLE, "0")
        TrainPreamble(long_job)

    run_here(long_job, tmp_path / "scratch", stop_at=1)
    TrainPreamble(long_job)
    check_train(long_job, cluster=False, examples=0)
    assert child.call_count == 2


def test_a_process_that_hangs_or_dies_refuses_nothing(long_job, monkeypatch):
    prepared = prepare_training(long_job)
    with monkeypatch.context() as patch:
        patch.setattr(launch, "TIMEOUT_S", 0.01)
        assert "inconclusive" in str(launch.rehearse(long_job, prepared))

    monkeypatch.setattr("sys.executable", "false")
    assert "status 1" in str(launch.rehearse(long_job, prepared))


@pytest.mark.slow
def test_a_rehearsal_leaves_no_file_and_no_random_state(long_job, tiny_model, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "peft.py").write_text("raise SystemExit(3)")
    prepared = prepare_training(long_job)
    roots = (tmp_path, tiny_model, Path(os.environ["LMRAY_CACHE"]), Path(os.environ["LMRAY_STORE"]))

    def list_files():
        return {path: path.stat().st_mtime_ns for root in roots for path in root.rglob("*")}

    files = list_files()
    state = torch.get_rng_state()
    assert "passed" in str(launch.rehearse(long_job, prepared))
    assert list_files() == files
    assert torch.equal(torch.get_rng_state(), state)
