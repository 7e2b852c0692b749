"""Every kind of job whose workers write refuses a store that only its driver has."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from lmray.config import Document, decode, dump
from lmray.errors import UnsharedStoreError
from lmray.job import EvaluateJob, FederateJob, SweepJob
from lmray.launcher.failures import unwrap_errors
from lmray.on_ray.programs.evaluate import evaluate
from lmray.on_ray.programs.federate import federate
from lmray.on_ray.programs.generate import generate
from lmray.on_ray.train import driver
from lmray.on_ray.tune.driver import sweep
from lmray.sweep.record import read_trials
from lmray.testing.jobs import tiny_generate_job, tiny_job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_cluster")]  # tests/unit/store/runs covers the marker


@pytest.fixture
def store(tmp_path):
    """A path that leads to a folder in this process, and nowhere in the workers."""
    descriptor = os.open(tmp_path, os.O_RDONLY)
    yield Path(f"/proc/self/fd/{descriptor}/store")
    os.close(descriptor)


@pytest.fixture
def job(tiny_model, tiny_data, store):
    return tiny_job(tiny_model, tiny_data, store, resources__cpus_per_worker=1)


def test_workers_that_share_a_store_only_with_each_other_take_no_step(job, tmp_path, monkeypatch):
    """Ray Train's controller runs beside the driver and needs its folder, so only the workers get another."""
    worker = driver._worker

    def work_elsewhere(job, *arguments):
        return worker(job.model_copy(update={"storage": str(tmp_path / "node")}), *arguments)

    monkeypatch.setattr(driver, "_worker", work_elsewhere)
    job = job.changed({"storage": str(tmp_path / "head"), "resources.workers": 2, "sharding": "ddp"})
    with pytest.raises(UnsharedStoreError):
        driver.train(job, progress=False)
    assert not list(tmp_path.rglob("events.jsonl"))


def test_an_evaluation_is_refused(job):
    tree = {key: dump(job)[key] for key in ("name", "storage", "model", "data")}
    tree |= {"targets": [{"label": "base"}], "evaluate": {"tasks": ["loss"]}}
    with pytest.raises(UnsharedStoreError), unwrap_errors():
        evaluate(decode(EvaluateJob, Document("test", tree)), progress=False)


def test_batch_inference_is_refused(tiny_model, tiny_data, store):
    with pytest.raises(UnsharedStoreError):
        generate(tiny_generate_job(tiny_model, tiny_data, store), progress=False)


def test_a_federation_is_refused(job):
    sites = [{"name": "north", "cpus": 1}, {"name": "south", "cpus": 1}]
    tree = {"kind": "federate", "name": "f", "storage": job.storage, "job": dump(job), "sites": sites}
    with pytest.raises(UnsharedStoreError):
        federate(decode(FederateJob, Document("test", tree | {"rounds": 1, "local_steps": 1})), progress=False)


@pytest.mark.parametrize("max_failures", [0, 3])
def test_a_sweep_ends_at_its_first_trial_which_stays_open(job, store, max_failures):
    job = job.changed({"resources.max_failures": max_failures})
    tree = {"kind": "sweep", "name": "s", "storage": job.storage, "job": dump(job), "max_concurrent_trials": 1}
    tree |= {"space": {"adapter.r": {"choice": [2, 4]}}, "objectives": {"eval.loss": "min"}}
    with pytest.raises(UnsharedStoreError):
        sweep(decode(SweepJob, Document("test", tree)), progress=False)
    assert [trial.is_open for trial in read_trials(store / "runs" / "s")] == [True]
