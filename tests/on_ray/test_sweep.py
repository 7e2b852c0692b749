"""Sweeps on a real Ray. What a sweep decides is tested without it, in tests/unit/sweep."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest
import yaml

from lmray.artifacts.artifact import Artifacts
from lmray.artifacts.files import write_json
from lmray.artifacts.store import open_store
from lmray.config import Document, decode, dump
from lmray.context import Result
from lmray.errors import CapacityError
from lmray.job import SweepJob, load
from lmray.metrics.events import read_attempts, read_events
from lmray.on_ray.sweep import sweep
from lmray.testing.jobs import run_here, tiny_job
from lmray.testing.waiting import wait_until
from tests.homes import make_home

STEPS = 8


@pytest.fixture
def make(tiny_model, tiny_data, tmp_path):
    def job(job=None, **fields):
        changes = {"train__max_steps": STEPS, "output": {"artifact": "関数"}, "resources__cpus_per_worker": 1}
        tree = dump(tiny_job(tiny_model, tiny_data, tmp_path / "store", **(changes | (job or {}))))
        space = {"adapter.r": {"choice": [2, 4]}, "train.learning_rate": {"loguniform": [1e-4, 1e-1]}}
        document = {"kind": "sweep", "name": "探索", "job": tree, "space": space, "objectives": {"eval.loss": "min"}}
        document |= {"storage": str(tmp_path / "store"), "search": {"num_trials": 4}}
        document |= {"scheduler": {"name": "asha", "grace_steps": 2}, "max_concurrent_trials": 2}
        return decode(SweepJob, Document("sweep", document | fields))

    return job


def _at_work(driver: int) -> list[psutil.Process]:
    """Workers of a local Ray that have a trial."""
    found = []
    for one in psutil.Process(driver).children(recursive=True):
        with suppress(psutil.Error):
            found += [one] if any("TrialWorker.run" in word for word in one.cmdline()) else []
    return found


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "store" / "runs" / "探索"


def outcome(folder) -> dict:
    return json.loads((folder / "sweep.json").read_text(encoding="utf-8"))


def test_a_store_that_is_a_file_is_told_before_ray_starts(make, tmp_path, monkeypatch):
    (tmp_path / "file").write_text("", encoding="utf-8")
    monkeypatch.setattr("lmray.on_ray.sweep.connected", lambda: pytest.fail("Ray started"))
    with pytest.raises(CapacityError, match="is a file"):
        sweep(make(storage=str(tmp_path / "file")))


def test_workers_stay_and_one_that_dies_is_replaced(ray_cluster, make, folder, tmp_path):
    def learn(job, ctx, *, until, machines):
        """Learns at once. One trial's process is killed."""
        with open(tmp_path / "asked", "a") as file:
            file.write(f"{job.name} {os.getpid()}\n")
        if job.name == "trial-002" and not (tmp_path / "killed").exists():
            (tmp_path / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        ctx.report(STEPS, {"eval.loss": job.train.learning_rate})
        write_json(ctx.folder / "adapter" / "adapter_config.json", {"r": job.adapter.r})
        (ctx.folder / "adapter" / "adapter_model.safetensors").write_bytes(b"")
        details = {"adapter": str(ctx.folder / "adapter"), "kind": "adapter", "base": {}, "parents": (), "run_key": "k"}
        result = Result("succeeded", str(ctx.folder), metrics={"eval.loss": job.train.learning_rate}, details=details)
        write_json(ctx.folder / "result.json", result.to_json())
        return result

    job = make(search={"num_trials": 3}, max_concurrent_trials=1)
    result = sweep(job, train=learn, progress=False)
    trials = outcome(folder)["trials"]
    assert [one["state"] for one in trials] == ["finished"] * 3
    asked = [line.split() for line in (tmp_path / "asked").read_text().splitlines()]
    assert [name for name, _ in asked] == ["trial-001", "trial-002", "trial-002", "trial-003"]
    first, killed, other, last = (process for _, process in asked)
    assert first == killed != other == last, "a worker stays from trial to trial"
    assert result.metrics["eval.loss"] == min(one["metrics"]["eval.loss"] for one in trials)
    assert Artifacts(open_store(job.storage)).find("関数").ref == result.artifact


@pytest.mark.slow
def test_trials_learn_what_their_jobs_learn_alone(ray_cluster, make, folder, tmp_path):
    result = sweep(make())
    written = outcome(folder)
    assert result.status == "succeeded" and len(written["trials"]) == 4
    assert any(one["state"] == "stopped" and one["step"] < STEPS for one in written["trials"]), "some are left half way"
    best = load(folder / "best.yaml")
    alone = run_here(best, tmp_path / "scratch")
    assert alone.metrics["eval.loss"] == result.metrics["eval.loss"], "bit for bit, whatever a worker did before"
    there = read_events(folder / "trials" / written["best"] / "events.jsonl")
    here = read_events(tmp_path / "store" / "runs" / best.name / "events.jsonl")
    assert [one["train.loss"] for one in there] == [one["train.loss"] for one in here]


@pytest.mark.slow
def test_a_trial_may_have_several_workers(ray_cluster, make, folder):
    job = make(job={"resources__workers": 2, "sharding": "ddp"}, search={"num_trials": 2}, max_concurrent_trials=1)
    result = sweep(job, progress=False)
    trials = outcome(folder)["trials"]
    assert result.status == "succeeded" and {one["state"] for one in trials} == {"finished", "stopped"}
    attempts = read_attempts(folder / "trials" / result.details["best"])
    assert len(attempts) == 3 and all(one.world_size == 2 for one in attempts), "left after steps 2 and 4"


@pytest.mark.slow
def test_a_killed_driver_and_a_killed_worker_cost_no_finished_trial(make, folder, tmp_path):
    job = make(search={"num_trials": 5}, scheduler={"name": "none"}, max_concurrent_trials=1)
    path = tmp_path / "sweep.yaml"
    path.write_text(yaml.safe_dump(dump(job), allow_unicode=True), encoding="utf-8")
    command, environment = (
        [sys.executable, "-m", "lmray", "run", str(path)],
        {**os.environ, "HOME": make_home(tmp_path)},
    )
    first = subprocess.Popen(command, env=environment)
    wait_until(lambda: len(list(folder.glob("trials/*/result.json"))) == 2, "two trials")
    first.kill()
    first.wait()
    ended = {path: path.stat().st_mtime_ns for path in folder.glob("trials/*/result.json")}
    second = subprocess.Popen(command, env=environment)
    wait_until(lambda: len(list(folder.glob("trials/*/result.json"))) > len(ended), "another trial")
    wait_until(lambda: _at_work(second.pid), "a worker at the next trial")
    _at_work(second.pid)[0].kill()
    assert second.wait() == 0
    assert {path: path.stat().st_mtime_ns for path in ended} == ended, "none is run twice"
    assert len(outcome(folder)["trials"]) == 5
