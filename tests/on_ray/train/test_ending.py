"""An ending on Ray asks only for its own workers."""

import pytest

from lmray.on_ray import private
from lmray.on_ray.train import driver
from lmray.on_ray.train.driver import train
from lmray.store.metrics.events import read_attempts
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, tiny_job
from lmray.testing.waiting import wait_until
from tests.on_ray.train.test_rollout_workers import METHOD

pytestmark = pytest.mark.slow


def test_ending_of_two_workers_is_repeated_by_one_even_if_the_job_no_longer_fits(
    ray_cluster, tiny_model, tiny_data, tmp_path
):
    resources = {"workers": 2, "cpus_per_worker": 1}
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", sharding="ddp", resources=resources)
    first = train(job, progress=False)

    again = train(job.changed({"output.artifact": "router", "evaluate.tasks": ["loss"], "resources.workers": 64}))
    assert again.artifact.startswith("router@")
    assert again.metrics["eval.loss"] == pytest.approx(first.metrics["eval.loss"])
    assert [(attempt.world_size, attempt.after_step) for attempt in read_attempts(run_folder(job))] == [(2, 0), (1, 6)]
    assert len(curve(job)) == 6


def test_rollout_workers_leave_before_the_scoring(ray_cluster, tiny_model, tiny_data, tmp_path, monkeypatch):
    fields = {"method": METHOD | {"rewards": ["exact_match"]}, "evaluate": {"tasks": ["f1"], "max_new_tokens": 2}}
    fields |= {"resources": {"rollout_workers": 1, "cpus_per_worker": 1}, "train__max_steps": 1}
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", train__per_device_train_batch_size=8, **fields)
    fit = driver._fit
    groups = []

    def count_rollout_workers():
        return sum(bool(resources.get("CPU")) for resources, _ in private.list_own_actors())

    def fit_and_count(job, *arguments):
        num_expected = job.resources.rollout_workers
        wait_until(lambda: count_rollout_workers() == num_expected, f"{num_expected} rollout workers")
        groups.append(num_expected)
        return fit(job, *arguments)

    monkeypatch.setattr(driver, "_fit", fit_and_count)
    assert "eval.f1" in train(job, progress=False).metrics
    assert groups == [1, 0]
