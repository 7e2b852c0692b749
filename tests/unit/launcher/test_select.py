"""The table of job kinds, and the choice of launcher."""

from __future__ import annotations

import sys

import pytest

from lmray.api.runner import select
from lmray.api.runner.select import can_run_in_driver, can_run_locally
from lmray.config import dump
from lmray.job import KINDS
from lmray.job_kinds import JOB_KINDS
from lmray.testing.jobs import tiny_job


@pytest.fixture(autouse=True)
def _no_cluster_and_no_gpu(monkeypatch, tmp_path):
    for name in ("RAY_ADDRESS", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(select, "DEVICES", tmp_path)


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return tiny_job(tiny_model, tiny_data, tmp_path / "store")


def test_table_has_every_job_kind():
    assert JOB_KINDS.keys() == KINDS.keys()


def test_one_worker_runs_locally_unless_ray_address_is_set(job, monkeypatch):
    assert can_run_locally(job) and can_run_in_driver(dump(job))
    for address in ("local", "10.0.0.1:6379"):
        monkeypatch.setenv("RAY_ADDRESS", address)
        assert not can_run_locally(job) and not can_run_in_driver(dump(job))


@pytest.mark.parametrize("workers", [2, {"min": 1, "max": 4}])
def test_more_workers_need_ray(job, workers):
    changed = job.changed({"sharding": "auto", "resources.workers": workers})
    assert not can_run_locally(changed) and not can_run_in_driver(dump(changed))


def test_endpoints_and_sweeps_need_ray(job):
    assert not any(can_run_in_driver({**dump(job), "kind": kind}) for kind in ("serve", "sweep"))


def test_class_defined_in_a_script_needs_ray(job, monkeypatch):
    class Own(type(job.method)):
        pass

    defined = job.model_copy(update={"method": Own()})
    assert not can_run_locally(defined), "in a function"
    monkeypatch.setattr(sys.modules["__main__"], "Own", Own, raising=False)
    Own.__module__, Own.__qualname__ = "__main__", "Own"
    assert not can_run_locally(defined), "in the script itself"


def test_evaluation_on_an_engine_is_planned_apart_on_a_gpu_machine(tmp_path):
    tree = {"kind": "evaluate", "evaluate": {"engine": "vllm"}, "resources": {"gpus_per_worker": 2}}
    assert can_run_in_driver(tree)
    (tmp_path / "nvidia0").touch()
    assert not can_run_in_driver(tree) and can_run_in_driver(tree | {"evaluate": {"tasks": ["loss"]}})


def test_cpu_job_on_a_gpu_machine_is_planned_apart(job, tmp_path):
    (tmp_path / "nvidia0").touch()
    assert can_run_locally(job) and not can_run_in_driver(dump(job))
    assert can_run_in_driver(dump(job.changed({"resources.gpus_per_worker": 1})))


@pytest.mark.parametrize("resources", [None, [], "two"])
def test_missing_resources_mean_one_worker_and_invalid_ones_are_not_supervised(resources):
    assert can_run_in_driver({"kind": "train", "resources": resources}) is (resources in (None, []))
