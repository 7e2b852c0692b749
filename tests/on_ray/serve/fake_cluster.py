"""A fake Ray Serve and key-value store, on which an endpoint's driver runs without Ray."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from ray.serve import RunTarget
from ray.serve.schema import ApplicationStatus

from lmray.on_ray import private
from lmray.on_ray.dashboard.serve_state import ENGINE, GATEWAY, MODELS_KEY
from lmray.on_ray.serve import applications, capacity, claims, endpoint, instance, preflight
from lmray.on_ray.serve.endpoint import Service
from lmray.scheduling.queue import Cluster, NodeSpec
from lmray.serve.fleet import stages
from tests.unit.serve.deployments import promote, serving_of


@dataclass
class FakeApplication:
    what: str
    status: ApplicationStatus = ApplicationStatus.RUNNING
    route_prefix: str | None = None
    replicas: Any = ()

    @property
    def message(self) -> str:
        return f"{self.what} is broken"

    @property
    def deployments(self) -> dict[str, Any]:
        is_pending = self.status == ApplicationStatus.DEPLOYING
        message = f"no capacity for {self.what}" if is_pending else ""
        states = {"RUNNING": int(self.status == ApplicationStatus.RUNNING)}
        return {"engine": SimpleNamespace(message=message, replica_states=states)}

    def to_details(self) -> dict[str, Any]:
        gateway = {GATEWAY: {"deployment_config": {"user_config": {MODELS_KEY: {}}}}}
        facts = {"status": self.status.value, "route_prefix": self.route_prefix, "source": "imperative"}
        engine = {ENGINE: {"target_num_replicas": 1, "replicas": self.replicas}}
        return facts | {"deployments": gateway if self.what.startswith("gateway") else engine}


class FakeCluster:
    """Records deployments as `gateway@max_messages` and `source:num_cpus`. They start unless `fates` says otherwise."""

    RunTarget = RunTarget

    def __init__(self) -> None:
        self.applications: dict[str, FakeApplication] = {}
        self.done: list[str] = []
        self.fates: dict[str, ApplicationStatus | BaseException] = {}
        self.deploying = threading.Event()
        self.values: dict[str, bytes] = {}
        self.driver, self.alive = "01", {"01"}
        self.is_connected = True
        self.http: dict[str, Any] | None = None
        self.controller: str | None = None
        self.runtime_env: dict[str, Any] = {}

    def switch_driver(self, *, kills: bool) -> None:
        """From now on the test is another driver."""
        self.alive -= {self.driver} if kills else set()
        self.driver = f"{int(self.driver) + 1:02d}"
        self.alive.add(self.driver)
        self.done.clear()

    def start(self, *, http_options: dict[str, Any], **options: Any) -> None:
        self.http, self.controller = http_options, f"controller of {self.driver}"
        self.done.append("start")
        if isinstance(fate := self.fates.get("start"), BaseException):
            raise fate

    def shutdown(self) -> None:
        self.http = self.controller = None
        self.done.append("shutdown")

    def run_many(self, targets: list[RunTarget], *, wait_for_applications_running: bool, **options: Any) -> None:
        assert not wait_for_applications_running, "would wait for ever"
        (target,) = targets
        what: Any = target.target
        self.done.append(what)
        if isinstance(fate := self.fates.get(what, ApplicationStatus.RUNNING), BaseException):
            raise fate
        self.applications[target.name] = FakeApplication(what, fate, target.route_prefix)
        self.deploying.set()

    def status(self) -> Any:
        return SimpleNamespace(applications=dict(self.applications))

    def delete_application(self, name: str) -> None:
        if (application := self.applications.pop(name, None)) is not None:
            self.done.append(f"delete {application.what}")

    def read_serve_details(self) -> dict[str, Any]:
        details = {name: application.to_details() for name, application in self.applications.items()}
        return {"http_options": self.http, "applications": details} if self.http else {}

    def read_value(self, namespace: bytes, key: str) -> bytes | None:
        return self.values.get(key)

    def write_value(self, namespace: bytes, key: str, value: bytes, *, overwrite: bool = True) -> bool:
        is_new = key not in self.values
        if is_new or overwrite:
            self.values[key] = value
        return is_new

    def list_keys(self, namespace: bytes, prefix: str) -> list[str]:
        return sorted(key for key in list(self.values) if key.startswith(prefix))

    def delete_values(self, namespace: bytes, prefix: str) -> None:
        self.pop_messages(namespace, prefix)

    def put_message(self, namespace: bytes, key: str, text: str) -> None:
        self.values[key] = text.encode()

    def pop_messages(self, namespace: bytes, prefix: str) -> list[str]:
        return [self.values.pop(key).decode(errors="replace") for key in self.list_keys(namespace, prefix)]

    def is_driver_alive(self, job_id: str) -> bool:
        return job_id in self.alive


@pytest.fixture
def cluster(monkeypatch, tmp_path) -> Iterator[FakeCluster]:
    """A node of eight CPUs. Models are not read. The threads of its endpoints end with the test, or they would go on
    with the real Ray."""
    fake = FakeCluster()
    services: list[Service] = []
    for name in vars(FakeCluster).keys() & vars(private).keys():
        if not name.startswith("_"):
            monkeypatch.setattr(private, name, getattr(fake, name))
    for module in (applications, instance):
        monkeypatch.setattr(module, "ray_serve", fake)
    for module in (applications, instance, preflight, claims):
        monkeypatch.setattr(module, "POLL_S", 0.001)

    def get_context() -> Any:
        return SimpleNamespace(get_job_id=lambda: fake.driver, runtime_env=fake.runtime_env)

    def prepare(job: Any, **options: Any) -> Any:
        return serving_of(job).plans

    def describe_engine(job: Any, plan: Any, num_cpus: int, **options: Any) -> str:
        return f"{plan.source}:{num_cpus}"

    def make_service(*arguments: Any, **options: Any) -> Service:
        services.append(Service(*arguments, **options))
        return services[-1]

    changes = {
        (claims.ray, "get_runtime_context"): get_context,
        (instance, "_get_controller_id"): lambda: fake.controller,
        (instance, "_stop_ray_serve"): fake.shutdown,
        (instance, "read_cluster"): lambda: Cluster((NodeSpec(8),)),
        (capacity, "read_cluster"): lambda: Cluster((NodeSpec(8),)),
        (endpoint, "ray"): SimpleNamespace(is_initialized=lambda: fake.is_connected),
        (endpoint, "Service"): make_service,
        (endpoint, "await_nodes"): lambda job, ended, waiting: capacity.size_replicas(job),
        (endpoint, "Preemptor"): lambda *_, **__: SimpleNamespace(run=nullcontext),
        (endpoint, "_await_ready"): lambda url: None,
        (preflight, "prepare_models"): prepare,
        (preflight, "check_access"): lambda job, is_running: None,
        (preflight, "sys"): SimpleNamespace(modules={"torch": None}),
        (preflight, "plan_promotion"): promote,
        (stages, "POLL_INTERVAL_S"): 0.001,
        (stages, "read_source"): lambda followed, location: f"{followed.name}@1",
        (applications, "has_spare_capacity"): lambda request: True,
        (applications, "compute_engine_version"): describe_engine,
        (applications, "build_engine_application"): lambda one, **_: describe_engine(one.job, one.plan, one.num_cpus),
        (applications, "build_gateway_application"): lambda one, **_: f"gateway@{one.job.http.limits.max_messages}",
    }
    for (module, name), value in changes.items():
        monkeypatch.setattr(module, name, value)
    yield fake
    for service in services:
        service._stopping.set()
    for service in services:  # a promotion may still be writing to the audit log in `tmp_path`, and logging
        if service._stages._thread.is_alive():
            service._stages._thread.join(60)
