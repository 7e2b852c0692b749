"""An endpoint's scheduled evaluations on its cluster: beside its replicas, and only where there is room."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest
import ray
from ray.exceptions import RayTaskError
from ray.util.placement_group import placement_group, remove_placement_group

from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.launcher.failures import reason
from lmray.on_ray.evaluate import evaluate
from lmray.on_ray.jobs.absolute_paths import portable
from lmray.on_ray.serve import evaluations as module
from lmray.on_ray.serve.deployments import engine_version
from lmray.serve.prepare import prepare_endpoint
from tests.unit.serve.stored_jobs import evaluated_job


@pytest.fixture
def serving(tmp_path, tiny_data):
    """An endpoint's job with evaluations of these names."""
    return partial(evaluated_job, tmp_path, tiny_data)


def test_why_one_failed_on_ray_is_told_without_its_traceback():
    def as_ray_raises_it(error: Exception) -> Exception:
        told = f"Traceback, many lines\n{type(error).__name__}: {error}"
        return RayTaskError("_evaluate", told, error).as_instanceof_cause()

    assert reason(as_ray_raises_it(ArtifactError("adapter", "is gone"))) == "adapter: is gone"
    assert reason(as_ray_raises_it(OSError("disk full"))) == "OSError: disk full"


def test_one_that_finds_no_free_gpu_is_refused_and_nothing_waits_for_it(serving, monkeypatch):
    monkeypatch.setattr(module.ray, "available_resources", lambda: {"CPU": 4.0, "GPU": 0.5})
    monkeypatch.setattr(module, "evaluate", lambda job, **told: pytest.fail("it would wait"))
    (one,) = serving("nightly").changed({"monitor.evaluations.0.job.resources.gpus_per_worker": 1}).evaluations
    with pytest.raises(CapacityError, match=r"resources\.gpus_per_worker: 1 asked for, 0 free"):
        module.evaluate_beside(one.job, ended=lambda: False)


def test_one_that_has_ended_before_it_begins_starts_no_ray(serving, monkeypatch):
    monkeypatch.setattr("lmray.on_ray.evaluate.connected", lambda: pytest.fail("Ray started"))
    (one,) = serving("nightly").evaluations
    assert evaluate(one.job, progress=False, ended=lambda: True).status == "stopped"


@pytest.mark.slow  # test_serve has one of every day
def test_one_beside_replicas_needs_no_room(ray_cluster, serving):
    (one,) = serving("nightly").evaluations
    with occupied(cpus=4):
        assert module.evaluate_beside(one.job, ended=lambda: False).status == "succeeded"


@pytest.mark.slow
def test_one_that_ends_while_it_waits_for_room_is_cancelled(ray_cluster, serving, tmp_path):
    (one,) = serving("nightly").evaluations
    looks = iter((False, False, True))
    job = one.job.model_copy(update={"resources": one.job.resources.model_copy(update={"cpus_per_worker": 4})})
    with occupied(cpus=1):
        assert evaluate(job, progress=False, ended=lambda: next(looks, True)).status == "stopped"
    assert not (tmp_path / "store" / "runs" / "nightly" / "result.json").exists()


@contextmanager
def occupied(*, cpus: int) -> Iterator[None]:
    """So many of the cluster's CPUs are taken."""
    group = placement_group([{"CPU": cpus}])
    ray.get(group.ready())
    try:
        yield
    finally:
        remove_placement_group(group)


def test_they_replace_no_engine(serving):
    plain, job = serving(), serving("nightly")
    assert engine_version(plain, prepare_endpoint(plain), 1) == engine_version(job, prepare_endpoint(job), 1)


def test_relative_paths_of_a_submitted_endpoints_evaluations_become_absolute(serving, tmp_path, tiny_data):
    job = serving("nightly").changed({"monitor.evaluations.0.job.data.train.0.source": tiny_data.name})
    moved = portable(job, folder=tiny_data.parent)
    assert moved.monitor.evaluations[0].job.data.train[0].source == str(tiny_data)
    with pytest.raises(ConfigError, match=r"monitor\.evaluations\.0\.job\.data\.train\.0\.source"):
        portable(job, folder=tmp_path / "elsewhere")
