"""Local training: the run folder and the loss curve match an in-process run."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import yaml

from lmray.cli import main
from lmray.config import dump
from lmray.context import Result
from lmray.errors import CapacityError
from lmray.launcher.listing import read_stored_jobs
from lmray.launcher.local.train import train
from lmray.launcher.state import explain
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from tests.unit.launcher.drivers import inject_into_driver

IN_DRIVER = """
import os, signal, sys, threading

def disturbed():
    from lmray.launcher.supervised import SupervisedProcess
    from lmray.components.methods import sft
    from lmray.common.heartbeat import HEARTBEAT
    real = sft.sft_loss

    def loss(model, batch):
        if HEARTBEAT.step == 4 and SupervisedProcess.current.attempt == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        if HEARTBEAT.step == 7:
            os.kill(os.getppid(), signal.SIGINT)
            while not SupervisedProcess.current.stop_requested:
                threading.Event().wait(0.01)
        return real(model, batch)

    sft.sft_loss = loss

disturbed()
"""
COMMAND = (
    inject_into_driver(IN_DRIVER)
    + """
import sys
from lmray.cli import main
try:
    main()
finally:
    assert "ray" not in sys.modules
    assert "torch" not in sys.modules
"""
)


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda store, **changes: tiny_job(
        tiny_model, tiny_data, tmp_path / store, resources__cpus_per_worker=1, train__max_steps=9, **changes
    )


@pytest.mark.slow  # test_supervisor covers kills and stops without torch
def test_command_survives_a_kill_saves_on_stop_and_resumes(job, tmp_path, capfd):
    reference, supervised = job("local"), job("alone")
    run_here(reference, tmp_path / "scratch")
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(supervised)), encoding="utf-8")
    command = [sys.executable, "-c", COMMAND, "run", str(tmp_path / "job.yaml"), "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 130, done.stderr
    assert json.loads(done.stdout)["status"] == "stopped"
    assert "ended by SIGKILL; restarting" in done.stderr
    assert "stopping: saving" in done.stderr and "resuming from step 2" in done.stderr
    (record,), _ = read_stored_jobs(open_store(supervised.storage), limit=None)
    assert record.state == "stopped" and explain(record) == "was restarted from step 2 after attempt 1 ended by SIGKILL"
    folder = run_folder(supervised)
    assert [(attempt.attempt, attempt.after_step) for attempt in read_attempts(folder)] == [(1, 0), (2, 2)]
    done_before = len(read_events(folder / "events.jsonl"))
    assert (folder / f"checkpoint-{done_before:08d}").is_dir()
    result = train(supervised)
    assert result.status == "succeeded" and train(supervised).status == "already-done"
    assert curve(supervised) == curve(reference)
    assert "step 9/9" in capfd.readouterr().err


@pytest.mark.parametrize(("flags", "expected"), [([], False), (["--restart"], True)])
def test_command_accepts_restart(job, tmp_path, monkeypatch, flags, expected):
    restarts = []

    def launch(job, *, restart=False, **options):
        restarts.append(restart)
        return Result("succeeded", run="")

    monkeypatch.setattr("lmray.api.runner.run.run", launch)
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(job("store"))), encoding="utf-8")
    with pytest.raises(SystemExit) as caught:
        main(["run", str(tmp_path / "job.yaml"), *flags])
    assert not caught.value.code and restarts == [expected]


def test_missing_gpus_are_refused_before_anything_is_written(job):
    gpu_job = job("alone", resources__gpus_per_worker=1)
    with pytest.raises(CapacityError, match=r"gpus_per_worker.*no GPU"):
        train(gpu_job)
    assert not run_folder(gpu_job).exists()
