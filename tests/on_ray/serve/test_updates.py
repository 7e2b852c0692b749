"""Updates of an endpoint's Ray Serve applications: waiting, timeouts and cancellation."""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from ray.serve import RunTarget
from ray.serve.exceptions import RayServeException
from ray.serve.schema import ApplicationStatus

from lmray.errors import ConfigError, RemoteError
from lmray.job import ServeJob
from lmray.on_ray.serve import endpoint as module
from lmray.on_ray.serve.endpoint import Service
from lmray.scheduling.queue import Cluster, NodeSpec
from lmray.serve.fleet import merged
from lmray.serve.fleet.rolling_update import EndpointState
from tests.unit.serve.deployments import merged_version, merging_job, serving_of

FAILS, PENDING = ApplicationStatus.DEPLOY_FAILED, ApplicationStatus.DEPLOYING


class FakeServe:
    """A fake Ray Serve in which an application starts unless `fates` says otherwise."""

    RunTarget = RunTarget

    def __init__(self):
        self.applications: dict[str, Any] = {}
        self.done: list[str] = []
        self.fates: dict[str, ApplicationStatus | Exception] = {}
        self.deploying = threading.Event()

    def run_many(self, targets: list[RunTarget], *, wait_for_applications_running: bool) -> None:
        assert not wait_for_applications_running, "would wait for ever"
        (target,) = targets
        what: Any = target.target
        self.done.append(what)
        fate = self.fates.get(what, ApplicationStatus.RUNNING)
        if isinstance(fate, Exception):
            raise fate
        engine = SimpleNamespace(message=f"no capacity for {what}" if fate == PENDING else "")
        found = SimpleNamespace(status=fate, message=f"{what} is broken", deployments={"engine": engine})
        self.applications[target.name] = found
        self.deploying.set()

    def status(self) -> Any:
        return SimpleNamespace(applications=dict(self.applications))

    def delete(self, name: str, *, _blocking: bool) -> None:
        assert not _blocking
        self.done.append(f"delete {name}")
        self.applications.pop(name, None)


@pytest.fixture
def ray_serve(monkeypatch) -> FakeServe:
    """Deployments are recorded as `gateway@max_length:num_cpus` and `source:num_cpus`."""
    fake = FakeServe()
    monkeypatch.setattr(module, "ray_serve", fake)
    monkeypatch.setattr(module, "POLL_S", 0.001)
    monkeypatch.setattr(merged, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(merged, "find_merged_source", lambda served, plan: f"{served.artifact}@1")
    monkeypatch.setattr(module, "_stop_ray_serve", lambda: None)
    monkeypatch.setattr(module, "read_cluster", lambda: Cluster((NodeSpec(8),)))
    monkeypatch.setattr("ray.serve.delete", fake.delete)
    monkeypatch.setattr(module, "prepare_endpoint", lambda job, **options: serving_of(job).plan)
    gateway = lambda job, plan, num_cpus, **told: f"gateway@{job.engine.max_length}:{num_cpus}"  # noqa: E731
    monkeypatch.setattr(module, "build_endpoint_application", gateway)
    monkeypatch.setattr(
        module, "build_engine_application", lambda job, plan, num_cpus, **told: f"{plan.source}:{num_cpus}"
    )
    return fake


@pytest.fixture
def job(tmp_path) -> ServeJob:
    return merging_job(str(tmp_path))


@pytest.fixture
def start(ray_serve) -> Any:
    """Starts a service over the fake, and stops it after the test."""
    started: list[Service] = []

    def start(job: ServeJob, *, ended: Callable[[], bool] = lambda: False) -> Service:
        service = Service(EndpointState(job, serving_of(job).plan, module._cpus_per_replica(job)), ended=ended)
        started.append(service)
        service._start()
        ray_serve.done.clear()
        return service

    yield start
    for service in started:
        service.stop()


def test_failed_update_reports_its_cause_and_rolls_back(ray_serve, start, job):
    service = start(job)
    ray_serve.fates["gateway@32:4"] = FAILS
    with pytest.raises(RemoteError, match=r"endpoint `endpoint`: did not start: gateway@32:4 is broken"):
        service.update(job.changed({"engine.max_length": 32}))
    assert ray_serve.done == ["fn@1:4", "gateway@32:4", "fn@1:4", "gateway@64:4"]
    ray_serve.fates["gateway@64:4"] = RayServeException("the controller is gone")
    with pytest.raises(RemoteError, match="rollback failed too: did not start: the controller is gone"):
        service.update(job.changed({"engine.max_length": 32}))


def test_update_to_another_base_model_is_rejected_before_any_change(ray_serve, start, job):
    service = start(job)
    with pytest.raises(ConfigError, match=r"model.source: .*tiny.*`small`, with other weights"):
        service.update(job.changed({"model.source": "small"}))
    assert ray_serve.done == []


def test_replicas_keep_their_cpus_when_a_merged_model_is_removed(ray_serve, start, job):
    service = start(job)
    service.update(job.changed({"adapters": []}))
    assert ray_serve.done == ["delete endpoint.fn", "gateway@64:4"], "all eight would not fit beside the old ones"
    service.update(job.changed({"adapters": [], "resources.cpus_per_worker": 8}))
    assert ray_serve.done[-1] == "gateway@64:8"


def test_update_without_capacity_times_out(monkeypatch, ray_serve, start, job):
    monkeypatch.setattr(module, "START_TIMEOUT_S", 0.01)
    monkeypatch.setattr(module, "compute_shutdown_timeout_s", lambda answer_timeout_s: 0.0)
    service = start(job)
    ray_serve.fates["gateway@32:4"] = PENDING
    with pytest.raises(RemoteError, match=r"did not start within 0 s: no capacity for gateway@32:4\n  hint: .*lower"):
        service.update(job.changed({"engine.max_length": 32}))
    assert ray_serve.done[-1] == "gateway@64:4"


def test_update_without_capacity_ends_when_the_endpoint_stops(ray_serve, start, job):
    service = start(job, ended=lambda: "gateway@32:4" in ray_serve.done)
    ray_serve.fates["gateway@32:4"] = PENDING
    with pytest.raises(RemoteError, match="endpoint `endpoint`: was stopped"):
        service.update(job.changed({"engine.max_length": 32}))
    assert ray_serve.done[-1] == "gateway@32:4", "nothing is started that is to end"


def test_stop_does_not_wait_for_a_promotion_without_capacity(monkeypatch, ray_serve, start, job):
    service = start(job)
    ray_serve.fates["fn@2:4"] = PENDING
    ray_serve.deploying.clear()
    monkeypatch.setattr(merged, "plan_merged_model", lambda served, plan: merged_version("fn@2"))
    monkeypatch.setattr(merged, "find_merged_source", lambda served, plan: "fn@2")
    assert ray_serve.deploying.wait(60)
    stopping = threading.Thread(target=service.stop, daemon=True)
    stopping.start()
    stopping.join(timeout=60)
    assert not stopping.is_alive() and not ray_serve.applications
