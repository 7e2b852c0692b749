"""A run in a bucket, killed with all its processes, resumes on a machine without local state."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from lmray.config import dump
from lmray.store.metrics.events import read_events
from lmray.store.storage.files import MANIFEST
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, tiny_generate_job, tiny_job
from lmray.testing.waiting import wait_until

pytestmark = pytest.mark.slow


def test_killed_run_resumes_from_the_bucket_despite_an_outage(
    tiny_model, tiny_data, bucket, bucket_server, tmp_path, monkeypatch
):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    changes = {"train__max_steps": 40, "train__save_steps": 5, "output": {"artifact": "kept"}}
    job = tiny_job(tiny_model, tiny_data, bucket, **changes, resources__cpus_per_worker=1)
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(job)), encoding="utf-8")

    def start(machine: str) -> subprocess.Popen[str]:
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / machine))
        command = [sys.executable, "-m", "lmray", "run", str(tmp_path / "job.yaml"), "--json"]
        with open(tmp_path / f"{machine}.log", "w", encoding="utf-8") as log:
            return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, start_new_session=True)

    def steps() -> int:
        return len(read_events(run_folder(job) / "events.jsonl"))

    def read_log(machine: str) -> str:
        return Path(tmp_path / f"{machine}.log").read_text(encoding="utf-8")

    first = start("one")
    wait_until(lambda: steps() > 12 or first.poll() is not None, "steps of the first")
    os.killpg(first.pid, signal.SIGKILL)
    assert first.wait() == -signal.SIGKILL, read_log("one")
    second = start("two")
    wait_until(lambda: steps() > 14 or second.poll() is not None, "steps of the second")
    bucket_server.inject_faults(*[503] * 30)
    stdout, _ = second.communicate()
    assert second.returncode == 0, read_log("two")
    assert json.loads(stdout)["status"] == "succeeded"
    assert [event["step"] for event in read_events(run_folder(job) / "events.jsonl")] == [*range(1, 41)]
    uninterrupted = tiny_job(tiny_model, tiny_data, tmp_path / "whole", **changes)
    run_here(uninterrupted, tmp_path / "scratch")
    assert curve(job) == curve(uninterrupted)
    third = start("three")
    stdout, _ = third.communicate()
    assert json.loads(stdout)["status"] == "already-done", read_log("three")


@pytest.mark.usefixtures("forks")
def test_generate_output_in_a_bucket_is_done_for_another_machine(tiny_model, tiny_data, bucket, tmp_path, monkeypatch):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    job = tiny_generate_job(tiny_model, tiny_data, bucket)
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(job)), encoding="utf-8")
    for machine, status in (("one", "succeeded"), ("two", "already-done")):
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / machine))
        command = [sys.executable, "-m", "lmray", "run", str(tmp_path / "job.yaml"), "--json"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["status"] == status
    keys = open_store(bucket).list(f"runs/{job.name}/answers")
    assert any(key.endswith(MANIFEST) for key in keys) and len(keys) > 1
