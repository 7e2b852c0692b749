"""Scheduled evaluations on an endpoint's cluster: placement alongside the replicas."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest
import ray
from ray.exceptions import RayTaskError
from ray.util.placement_group import placement_group, remove_placement_group

from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.launcher.failures import describe_failure
from lmray.on_ray.jobs.absolute_paths import make_paths_absolute
from lmray.on_ray.programs.evaluate import evaluate
from lmray.on_ray.serve import endpoint as module
from lmray.on_ray.serve.deployments import compute_engine_version
from tests.support.serving import prepare_endpoint
from tests.unit.serve.stored_jobs import evaluated_job


@pytest.fixture
def serving(tmp_path, tiny_data):
    """An endpoint's job with evaluations of these names."""
    return partial(evaluated_job, tmp_path, tiny_data)


def test_ray_failure_is_reported_without_traceback():
    def as_ray_raises_it(error: Exception) -> Exception:
        told = f"Traceback, many lines\n{type(error).__name__}: {error}"
        return RayTaskError("_evaluate", told, error).as_instanceof_cause()

    assert describe_failure(as_ray_raises_it(ArtifactError("adapter", "is gone"))) == "adapter: is gone"
    assert describe_failure(as_ray_raises_it(OSError("disk full"))) == "OSError: disk full"


def test_evaluation_without_a_free_gpu_is_rejected(serving, monkeypatch):
    monkeypatch.setattr(module.ray, "available_resources", lambda: {"CPU": 4.0, "GPU": 0.5})
    monkeypatch.setattr("lmray.on_ray.programs.evaluate.evaluate", lambda job, **told: pytest.fail("it would wait"))
    (one,) = serving("nightly").changed({"monitor.evaluations.0.job.resources.gpus_per_worker": 1}).evaluations
    with pytest.raises(CapacityError, match=r"resources\.gpus_per_worker: 1 requested, 0 free"):
        module.evaluate_unreserved(one.job, ended=lambda: False)


def test_evaluation_stopped_before_it_starts_does_not_start_ray(serving, monkeypatch):
    monkeypatch.setattr("lmray.on_ray.programs.evaluate.connect_ray", lambda: pytest.fail("Ray started"))
    (one,) = serving("nightly").evaluations
    assert evaluate(one.job, progress=False, should_stop=lambda: True).status == "stopped"


@pytest.mark.slow  # test_endpoint has a quick twin
def test_evaluation_reserves_no_cpu(ray_cluster, serving):
    (one,) = serving("nightly").evaluations
    with occupied(cpus=4):
        assert module.evaluate_unreserved(one.job, ended=lambda: False).status == "succeeded"


@pytest.mark.slow
def test_evaluation_stopped_while_waiting_for_capacity_is_canceled(ray_cluster, serving, tmp_path):
    (one,) = serving("nightly").evaluations
    looks = iter((False, False, True))
    job = one.job.model_copy(update={"resources": one.job.resources.model_copy(update={"cpus_per_worker": 4})})
    with occupied(cpus=1):
        assert evaluate(job, progress=False, should_stop=lambda: next(looks, True)).status == "stopped"
    assert not (tmp_path / "store" / "runs" / "nightly" / "result.json").exists()


@contextmanager
def occupied(*, cpus: int) -> Iterator[None]:
    """Reserves `cpus` of the cluster's CPUs."""
    group = placement_group([{"CPU": cpus}])
    ray.get(group.ready())
    try:
        yield
    finally:
        remove_placement_group(group)


def test_changing_evaluations_replaces_no_engine(serving):
    plain, job = serving(), serving("nightly")
    assert compute_engine_version(plain, prepare_endpoint(plain), 1) == compute_engine_version(
        job, prepare_endpoint(job), 1
    )


def test_relative_paths_of_a_submitted_endpoints_evaluations_become_absolute(serving, tmp_path, tiny_data):
    job = serving("nightly").changed({"monitor.evaluations.0.job.data.train.0.source": tiny_data.name})
    moved = make_paths_absolute(job, folder=tiny_data.parent)
    assert moved.monitor.evaluations[0].job.data.train[0].source == str(tiny_data)
    with pytest.raises(ConfigError, match=r"monitor\.evaluations\.0\.job\.data\.train\.0\.source"):
        make_paths_absolute(job, folder=tmp_path / "elsewhere")
