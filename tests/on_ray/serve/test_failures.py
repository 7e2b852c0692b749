"""Startup failures of an endpoint: error messages and cleanup."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
import torch
from ray import serve as ray_serve
from ray.exceptions import ActorDiedError, ActorUnavailableError, RayTaskError
from ray.serve._private.common import DeploymentID
from ray.serve.context import _get_serve_request_context, _RequestContext, _serve_request_context
from ray.serve.exceptions import BackPressureError, DeploymentUnavailableError
from safetensors.torch import load_file, save_file

from lmray.errors import CapacityError, DataError, RemoteError
from lmray.job import ServeJob
from lmray.on_ray.private import close_channel_when_dead, get_serve_controller
from lmray.on_ray.serve import applications, deployments
from lmray.on_ray.serve import endpoint as module
from lmray.on_ray.serve.endpoint import serve
from lmray.on_ray.serve.handles import RoutedReplicas, as_lmray_error
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_model_folder


@pytest.fixture
def job(ray_cluster, tmp_path) -> ServeJob:
    return ServeJob.model_validate(
        {
            "name": "endpoint",
            "model": {"source": str(tiny_model_folder(tmp_path / "tiny"))},
            "engine": {"name": "native", "max_length": 64},
            "http": {"port": free_port()},
            "resources": {"cpus_per_worker": 1},
            "storage": str(tmp_path / "store"),
        }
    )


@pytest.mark.slow  # Ray Serve tries twice
def test_unreadable_weights_report_the_replicas_error(job, tmp_path):
    weights = tmp_path / "tiny" / "model.safetensors"
    save_file({**load_file(weights), "model.norm.weight": torch.zeros(7)}, weights, metadata={"format": "pt"})
    with pytest.raises(RemoteError) as caught:
        serve(job)
    assert f"did not start: model folder {tmp_path / 'tiny'}: cannot be loaded" in str(caught.value)
    assert "hint: download or convert it again" in str(caught.value)
    assert ray_serve.status().applications == {}


@pytest.mark.slow
def test_ray_serve_that_fails_to_start_is_reported_and_stopped(job, monkeypatch):
    begin = ray_serve.start

    def late(**told):
        begin(**told)
        raise TimeoutError("HTTP proxies not available after 60s.")

    monkeypatch.setattr(ray_serve, "start", late)
    with pytest.raises(RemoteError, match="Ray Serve did not start: HTTP proxies not available"):
        serve(job)
    with pytest.raises(ValueError, match="Failed to look up actor"):
        get_serve_controller()


@pytest.mark.slow
def test_foreign_idle_ray_serve_is_left_alone(job):
    ray_serve.start(http_options={"port": free_port()})
    try:
        with pytest.raises(CapacityError, match="Ray Serve listens at"):
            serve(job)
        assert get_serve_controller()
    finally:
        ray_serve.shutdown()


def test_unplaceable_replicas_are_rejected(job):
    with pytest.raises(CapacityError, match=r"1 replica.* 64 CPUs.* fits 0"):
        serve(job.changed({"resources.cpus_per_worker": 64}))


def test_readiness_check_times_out(monkeypatch, closed_port):
    monkeypatch.setattr(module, "READY_TIMEOUT_S", 0.01)
    with pytest.raises(RemoteError, match="not ready after 0 s"):
        module._await_ready(f"http://127.0.0.1:{closed_port}")


def test_startup_error_is_extracted_from_the_traceback():
    error = "Traceback, many lines\nlmray.errors.ArtifactError: folder x: cannot be read\n  hint: download it again\n"
    told: Any = {"gateway": SimpleNamespace(message=""), "engine": SimpleNamespace(message=f"failed:\n{error}")}
    said = applications._get_failure_reason(SimpleNamespace(deployments=told, message="DEPLOY_FAILED"))
    assert said == "folder x: cannot be read\n  hint: download it again"
    told["engine"].message = "no node has the room"
    assert applications._get_failure_reason(SimpleNamespace(deployments=told, message="")) == "no node has the room"
    assert applications._get_failure_reason(SimpleNamespace(deployments={}, message="DEPLOY_FAILED")) == "DEPLOY_FAILED"


def test_replica_errors_become_lmray_errors():
    error = DataError("request r", "the prompt is empty")
    assert as_lmray_error(RayTaskError("stream", "a traceback", error).as_instanceof_cause()) is error
    assert isinstance(as_lmray_error(BackPressureError(9, 8)), CapacityError)
    dead = as_lmray_error(ActorDiedError())
    assert isinstance(dead, RemoteError) and "no replica responded: ActorDiedError" in str(dead)
    assert isinstance(as_lmray_error(ActorUnavailableError("not now", None)), RemoteError)
    assert isinstance(as_lmray_error(grpc.aio.BaseError()), RemoteError)


def test_replica_bug_is_not_retried():
    bug = RayTaskError("stream", "a traceback\nZeroDivisionError: by zero", ZeroDivisionError("by zero"))
    over_grpc = ZeroDivisionError("by zero")
    for error in map(as_lmray_error, (bug.as_instanceof_cause(), over_grpc)):
        assert not isinstance(error, RemoteError) and "a replica failed: ZeroDivisionError: by zero" in str(error)


class BroadcastHandle:
    """A handle whose broadcast returns `found`."""

    def __init__(self, *found: object):
        self.found = found

    def options(self, **told) -> BroadcastHandle:
        return self

    def broadcast(self, method: str, *arguments: object) -> BroadcastHandle:
        return self

    async def results_async(self, **told) -> list[object]:
        if isinstance(self.found[0], TimeoutError | DeploymentUnavailableError):
            raise self.found[0]
        return list(self.found)


def broadcast(*found: object) -> list[object]:
    handle: Any = BroadcastHandle(*found)
    return asyncio.run(RoutedReplicas(handle).call_all("stats"))


def test_broadcast_skips_a_dead_replica():
    assert broadcast({"held": 1}, ActorDiedError()) == [{"held": 1}]
    assert broadcast(ActorDiedError()) == broadcast(DeploymentUnavailableError(DeploymentID("engine"))) == []


def test_call_does_not_belong_to_the_client_whose_request_caused_it():
    class Handle(BroadcastHandle):
        def broadcast(self, method: str, *arguments: object) -> BroadcastHandle:
            return BroadcastHandle(_get_serve_request_context()._internal_request_id)

    async def call_for_client() -> list[object]:
        _serve_request_context.set(_RequestContext(_internal_request_id="leaves soon"))
        return await RoutedReplicas(Handle()).call_all("stats")  # type: ignore[arg-type]

    assert asyncio.run(call_for_client()) == [""]


def test_stream_from_a_replica_whose_node_went_silent_ends_when_its_actor_is_dead(monkeypatch):
    monkeypatch.setattr("ray.is_initialized", lambda: True)

    async def main() -> None:
        connected = asyncio.Queue[asyncio.StreamWriter]()
        silent = await asyncio.start_server(lambda reader, writer: connected.put_nowait(writer), "127.0.0.1", 0)
        address = f"127.0.0.1:{silent.sockets[0].getsockname()[1]}"
        channel = grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        handle = Mock()
        handle.options().stream.remote = lambda request: channel.unary_stream("/replica/stream")(b"")
        stream = asyncio.ensure_future(anext(RoutedReplicas(handle).stream(Mock())))
        writer = await connected.get()

        probe = AsyncMock(side_effect=[3, ActorUnavailableError("not now", None), ActorDiedError()])
        await close_channel_when_dead(SimpleNamespace(get_queue_len=probe, _channel=channel), poll_s=0)
        assert probe.await_count == 3, "a replica that drains keeps its streams"
        with pytest.raises(RemoteError, match="no replica responded"):
            await stream
        writer.close()
        silent.close()

    asyncio.run(main())


def test_draining_replica_is_not_probed_once_ray_has_shut_down(monkeypatch):
    probe = AsyncMock(side_effect=[3, 3, ActorDiedError()])
    channel = AsyncMock()
    monkeypatch.setattr("ray.is_initialized", lambda: probe.await_count == 0)
    asyncio.run(close_channel_when_dead(SimpleNamespace(get_queue_len=probe, _channel=channel), poll_s=0))
    assert probe.await_count == 1, "a call to an actor would start another Ray"
    channel.close.assert_awaited_once()


def test_broadcast_raises_a_replicas_error():
    error = DataError("adapter `x`", "is none")
    with pytest.raises(DataError, match="adapter `x`: is none"):
        broadcast(1, RayTaskError("manage", "a traceback", error).as_instanceof_cause())
    with pytest.raises(RemoteError, match="no replica responded: TimeoutError"):
        broadcast(TimeoutError())


def test_graceful_shutdown_outlasts_the_response_timeout():
    fields = {"name": "endpoint", "model": {"source": "tiny"}, "engine": {"name": "native", "max_length": 16}}
    job = ServeJob.model_validate({**fields, "http": {"limits": {"answer_timeout_s": 4000.0}}})
    assert deployments._lifecycle_options(job)["graceful_shutdown_timeout_s"] > 4000
