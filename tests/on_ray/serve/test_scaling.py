"""Starts on demand: from zero, in a burst, in an update, and after Ray Serve has given up."""

from __future__ import annotations

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from ray import serve as ray_serve
from ray.serve import autoscaling_policy
from ray.serve.config import AutoscalingConfig, AutoscalingPolicy
from ray.serve.schema import DeploymentStatus

from lmray.errors import RemoteError
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.on_ray import private
from lmray.on_ray.serve import applications, deployments
from lmray.on_ray.serve.controller import count_cold_start_replicas
from lmray.on_ray.serve.endpoint import serve
from lmray.on_ray.serve.handles import RoutedReplicas
from lmray.scheduling.autoscaling import PRESETS, TokenPolicy
from lmray.scheduling.gateways import GatewayPolicy
from lmray.serve.fleet.restarts import ModelRestarter
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import Load, ask, replica_actors
from tests.unit.serve.deployments import merging_job, serving_of
from tests.unit.serve.stored_jobs import make_job

NAMES = ("adapter-0",)


@pytest.mark.slow  # test_autoscaling_bench simulates both
@pytest.mark.timeout(580)
def test_burst_adds_a_replica_and_one_at_zero_starts_both_at_once(ray_cluster, tmp_path, monkeypatch):
    monkeypatch.setitem(PRESETS, "fast", replace(PRESETS["fast"], downscale_delay_s=15.0))
    root = tmp_path / "scaling"
    root.mkdir()
    job = make_job(root, NAMES, **{"autoscaling.min_replicas": 0})
    with serve(job) as service:
        assert len(replica_actors(job)) == 1, "the first replica is kept while it starts, although nobody asks"
        with Load(service.url, NAMES, at_once=12) as burst:
            wait_until(lambda: len(replica_actors(job)) == 2, "a second replica")
            burst.wait_for(24)
            (application,) = [name for name in ray_serve.status().applications if name.startswith(f"{job.name}:")]
            assert asyncio.run(private.read_deployment_status(application, "engine")) in ("UPSCALING", "HEALTHY")
        assert [one.error for one in burst.outcomes if one.error] == []
        wait_until(lambda: not replica_actors(job), "no replica")

        with ThreadPoolExecutor(20) as clients:
            asked = [clients.submit(ask, service.url, NAMES, max_tokens=2) for _ in range(20)]
            wait_until(lambda: len(replica_actors(job)) == 2, "both replicas")
            assert not any(one.done() for one in asked), "they start together"
        assert len({str(one.result()) for one in asked}) == 1


@pytest.mark.parametrize(
    ("policy", "waiting", "target", "asked_s", "count"),
    [
        (TokenPolicy, 1, 0, None, 1),
        (TokenPolicy, 30, 0, 5.0, 2),
        (TokenPolicy, 60, 1, 998.0, 4),
        (TokenPolicy, 300, 2, 900.0, 2),
        (GatewayPolicy, 30, 0, None, 1),
    ],
)
def test_burst_at_zero_asks_once_for_the_replicas_that_it_needs(monkeypatch, policy, waiting, target, asked_s, count):
    name = "_get_cold_start_scale_up_replicas"
    monkeypatch.setattr(autoscaling_policy, name, getattr(autoscaling_policy, name))
    private.customize_cold_start(count_cold_start_replicas)
    policy = AutoscalingPolicy(policy_function=policy, policy_kwargs={"max_batch_size": 8})
    context = Mock(config=AutoscalingConfig(min_replicas=0, max_replicas=8, policy=policy), current_time=1000.0)
    context.configure_mock(current_num_replicas=0, target_num_replicas=target, total_num_requests=waiting)
    context.last_scale_up_time = asked_s
    assert autoscaling_policy._apply_autoscaling_config(Mock())(context)[0] == count


@pytest.mark.parametrize(
    ("min_replicas", "num_running", "fits", "initial_replicas"),
    [(0, 0, True, 1), (0, 0, False, None), (0, 2, True, None), (2, 0, True, None)],
)
def test_update_at_zero_starts_a_replica_if_one_fits(
    cluster, tmp_path, monkeypatch, min_replicas, num_running, fits, initial_replicas
):
    configs = []

    def build(group, *, is_running: bool, **options) -> str:
        configs.append(deployments._autoscaling_config(group, is_running=is_running))
        return group.name

    monkeypatch.setattr(applications, "build_engine_application", build)
    bounds = {"autoscaling.min_replicas": min_replicas, "autoscaling.max_replicas": 2}
    job = merging_job(str(tmp_path)).changed({"adapters": [], **bounds})
    with serve(job) as service:
        monkeypatch.setattr(applications, "_count_running", lambda overview: num_running)
        monkeypatch.setattr(applications, "has_spare_capacity", lambda request: fits)
        service.update(job.changed({"autoscaling.target_ttft_s": 7.0}))
    assert configs[-1].initial_replicas == initial_replicas
    assert configs[-1].policy.policy_kwargs["target_ttft_s"] == 7.0


@pytest.mark.parametrize(
    ("status", "states", "has_given_up"),
    [("UNHEALTHY", {}, True), ("UNHEALTHY", {"STARTING": 1}, False), ("UPSCALING", {}, False)],
)
def test_ray_serve_has_given_up_if_no_replica_follows_a_failed_one(tmp_path, monkeypatch, status, states, has_given_up):
    group = serving_of(merging_job(str(tmp_path))).list_groups()[0]
    message = "The deployment failed to start 2 times in a row."
    engine = SimpleNamespace(status=DeploymentStatus(status), replica_states=states, message=message)
    overviews = {deployments.get_application_name(group): SimpleNamespace(deployments={"engine": engine})}
    monkeypatch.setattr("ray.serve.status", lambda: SimpleNamespace(applications=overviews))
    monkeypatch.setattr(applications, "_get_replica_environment", dict)
    served = applications.ServeApplications(SimpleNamespace(name="endpoint"), lambda: False)  # type: ignore[arg-type]
    assert served.has_given_up(group) == has_given_up


async def collect(replicas: RoutedReplicas) -> list[TokenEvent]:
    return [event async for event in replicas.stream(Request("r", (1,), SamplingParams(max_tokens=1)))]


def test_gateway_whose_requests_are_served_spares_the_controller_its_full_status(monkeypatch):
    monkeypatch.setattr("ray.serve.status", full_status := Mock())
    monkeypatch.setattr(private, "read_deployment_status", AsyncMock(return_value="UPSCALING"))
    handle = Mock()
    remote = handle.options().stream.remote = MagicMock()
    remote.return_value.__aiter__.return_value = [[TokenEvent("r", 1)]]
    replicas = RoutedReplicas(handle)
    asyncio.run(collect(replicas))
    asyncio.run(replicas.check_start())
    assert replicas._is_scaling_up and not full_status.called


def test_failed_start_refuses_requests_at_once_until_a_replica_runs(monkeypatch):
    deployment = SimpleNamespace(replica_states={"STARTING": 1}, message="A replica failed to start with exception.")
    status = SimpleNamespace(applications={"app": SimpleNamespace(deployments={"engine": deployment})})
    monkeypatch.setattr("ray.serve.status", lambda: status)
    monkeypatch.setattr("lmray.serve.fleet.single_flight.TTL_S", 0.0)
    monkeypatch.setattr("lmray.serve.fleet.single_flight.MAX_WAIT_S", 60.0)
    events = [TokenEvent("r", 1)]
    handle = Mock(app_name="app", deployment_name="engine")
    remote = handle.options().stream.remote = MagicMock()
    remote.return_value.__aiter__.return_value = [events]
    replicas = RoutedReplicas(handle, start_timeout_s=1500.0)
    assert replicas.get_start_allowance_s(600.0) == 0.0

    with pytest.raises(RemoteError, match="replicas failed to start"):
        asyncio.run(replicas.check_start())
    with pytest.raises(RemoteError, match="replicas failed to start"):
        asyncio.run(collect(replicas))
    remote.assert_not_called()

    deployment.replica_states = {"RUNNING": 1}
    assert asyncio.run(collect(replicas)) == events
    assert replicas.get_start_allowance_s(600.0) == 1500.0


def make_replicas(monkeypatch, states: dict[str, int]) -> RoutedReplicas:
    """Those of a deployment whose replicas have these states."""
    deployment = SimpleNamespace(replica_states=states, message="")
    status = SimpleNamespace(applications={"app": SimpleNamespace(deployments={"engine": deployment})})
    monkeypatch.setattr("ray.serve.status", lambda: status)
    monkeypatch.setattr("lmray.serve.fleet.single_flight.MAX_WAIT_S", 60.0)
    return RoutedReplicas(Mock(app_name="app", deployment_name="engine"))


@pytest.mark.parametrize(("state", "is_running"), [("RUNNING", True), ("STARTING", False)])
def test_queue_learns_whether_a_replica_runs(monkeypatch, state, is_running):
    monkeypatch.setattr("lmray.serve.fleet.request_queue.RequestQueue.note_replicas", note := Mock())
    asyncio.run(make_replicas(monkeypatch, {state: 1}).check_start())
    note.assert_called_once_with(is_running=is_running)


def test_model_that_rests_at_zero_lengthens_no_timeout(monkeypatch):
    replicas = make_replicas(monkeypatch, {})
    asyncio.run(replicas.check_start())
    assert replicas.get_start_allowance_s(600.0) == 0.0


@pytest.mark.parametrize(("min_replicas", "initial_replicas"), [(0, [1, 1, 0, 1]), (1, [None] * 4)])
def test_broken_model_comes_to_rest_if_it_scales_to_zero(
    cluster, tmp_path, monkeypatch, min_replicas, initial_replicas
):
    configs = []
    rollouts = []

    def build(group, *, is_running: bool, **options) -> str:
        configs.append(deployments._autoscaling_config(group, is_running=is_running))
        return group.name

    def make_restarter(rollout, *arguments) -> Mock:
        rollouts.append(rollout)
        return Mock()

    monkeypatch.setattr(applications, "build_engine_application", build)
    monkeypatch.setattr(applications, "compute_engine_version", lambda *arguments, num_lost: str(num_lost))
    monkeypatch.setattr("lmray.on_ray.serve.endpoint.ModelRestarter", make_restarter)
    job = merging_job(str(tmp_path)).changed({"adapters": [], "autoscaling.min_replicas": min_replicas})
    with serve(job):
        monkeypatch.setattr(applications, "_count_running", lambda overview: 0)
        monkeypatch.setattr(applications, "has_spare_capacity", lambda request: True)
        monkeypatch.setattr(applications.ServeApplications, "has_given_up", lambda self, group: True)
        restarter = ModelRestarter(rollouts[0], threading.Event(), clock=itertools.count(step=1000).__next__)
        for _ in initial_replicas:
            restarter.poll()
    assert [config.initial_replicas for config in configs[1:]] == initial_replicas
