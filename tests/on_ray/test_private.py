"""What the private parts of Ray do for lmray. `test_private_names.py` checks that each of them exists."""

from __future__ import annotations

import dataclasses
import inspect
import logging.handlers
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import ray
import ray.train
from ray import serve
from ray._private import services
from ray._private.authentication.http_token_authentication import format_authentication_http_error
from ray._private.node import Node
from ray.autoscaler._private.kuberay.autoscaling_config import AutoscalingConfigProducer
from ray.job_submission import JobSubmissionClient
from ray.train.v2._internal.execution import context as train_context
from ray.train.v2._internal.execution.preemption import PreemptionContext
from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

from lmray.on_ray import private
from lmray.testing.waiting import wait_until
from tests.architecture.source import python

RAY = Path(ray.__file__).parent
SOURCES = {
    private.JOB_CONFIG_VARIABLE: "_private/runtime_env/constants.py",
    private.PREEMPTION_WATCHER_VARIABLE: "train/v2/_internal/constants.py",
    private.KEEP_GPUS_VISIBLE_VARIABLE: "_private/accelerators/nvidia_gpu.py",
    private.PROXY_CALLBACK_VARIABLE: "serve/_private/constants.py",
    private.PROXY_READY_TIMEOUT_VARIABLE: "serve/_private/constants.py",
    private.CONTROL_LOOP_INTERVAL_VARIABLE: "serve/_private/constants.py",
    private.CONTROLLER_CALLBACK_VARIABLE: "serve/_private/constants.py",
    private.DIRECT_INGRESS_VARIABLE: "serve/_private/constants.py",
    private.MIN_DRAINING_VARIABLE: "serve/_private/constants.py",
    private.FALLBACK_PORT_VARIABLE: "serve/_private/constants.py",
    private.PORT_QUARANTINE_VARIABLE: "serve/_private/constants.py",
    private.HAPROXY_METRICS_VARIABLE: "serve/_private/constants.py",
    private.MAX_MESSAGE_VARIABLE: "serve/_private/constants.py",
    "HAProxyManager if self._ha_proxy_enabled": "serve/_private/controller.py",
    "asyncio.create_subprocess_exec(": "serve/_private/haproxy.py",
    private.STARTUP_TIMEOUT_TEXT: "_private/node.py",
    private.NO_JOB_AGENT_TEXT: "dashboard/modules/job/job_head.py",
    private.TOKEN_REFUSED_TEXT: "_private/authentication/http_token_authentication.py",
    private.OUT_OF_MEMORY_TEXTS[0]: "core/generated/common_pb2.py",
    "__serve_build_asgi_app__": "serve/api.py",
    "MemoryHandler": "serve/_private/logging_utils.py",
    "getLogger(__name__)": private.PACKAGING_LOGGER.removeprefix("ray.").replace(".", "/") + ".py",
}
"""A text that lmray relies on -> the file of Ray that contains it."""


@cache
def read_source(name):
    return (RAY / name).read_text(encoding="utf-8")


def test_importing_it_imports_no_ray():
    assert python("import sys, lmray.on_ray.private; assert 'ray' not in sys.modules").returncode == 0


def test_rays_client_begins_the_message_of_a_401_with_a_known_text():
    message = format_authentication_http_error(401, "a reply")
    assert message.startswith((private.TOKEN_REQUIRED_TEXT, private.TOKEN_MISMATCH_TEXT))


def test_variables_messages_and_hooks_are_still_in_rays_source():
    assert [text for text, name in SOURCES.items() if text not in read_source(name)] == []


def test_the_api_server_is_started_through_the_function_that_is_replaced():
    start = services.start_api_server
    with private.disable_api_server():
        assert services.start_api_server("anything", port=1) == ("", None)
    assert services.start_api_server is start and "services.start_api_server(" in read_source("_private/node.py")


def test_the_monitors_are_started_through_the_methods_that_are_replaced():
    starts = Node.start_monitor, Node.start_log_monitor
    with private.disable_monitors():
        assert (Node.start_monitor(None), Node.start_log_monitor(None)) == (None, None)  # type: ignore[arg-type]
    assert (Node.start_monitor, Node.start_log_monitor) == starts
    assert all(f"self.{start.__name__}()" in read_source("_private/node.py") for start in starts)


def test_user_token_is_sent(token, monkeypatch):
    """In its own process: Ray reads the mode once."""
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    code = "from lmray.on_ray import private; private.enable_token_auth(); print(*private.get_auth_headers().values())"
    assert python(code).stdout.split() == ["Bearer", token.read_text().strip()]


def test_free_resources_are_listed_by_node(ray_cluster):
    (node,) = ray.nodes()
    assert private.HEAD_NODE_RESOURCE in private.get_available_resources()[node["NodeID"]]


@pytest.mark.slow
def test_the_gcs_tells_a_placed_actor_from_one_that_waits(ray_cluster):
    holder = ray.remote(num_cpus=3)(type("Holder", (), {}))
    actors = [holder.remote(), holder.remote()]
    size = {"CPU": 3.0}
    try:
        wait_until(lambda: (size, ray.nodes()[0]["NodeID"]) in private.list_own_actors(), "the placed actor")
        wait_until(lambda: (size, 1) in private.read_unmet_demand()[0], "the waiting actor")
        group = ray.util.placement_group([size], name="spanning")
        wait_until(lambda: private.read_unmet_demand()[1] == {"spanning": [size]}, "the pending group")
        ray.util.remove_placement_group(group)
    finally:
        for actor in actors:
            ray.kill(actor)


def test_messages_come_once_and_in_order(ray_cluster):
    for key, text in (("a:2", "later"), ("a:1", "先"), ("b:1", "another's")):
        private.put_message(b"test", key, text)
    assert private.pop_messages(b"test", "a:") == ["先", "later"] and private.pop_messages(b"test", "a:") == []


def test_the_gcs_names_the_dashboard_and_the_autoscalers_report(ray_cluster):
    gcs = private.connect_gcs(ray.get_runtime_context().gcs_address)
    assert private.read_dashboard_address(gcs) is None, "this head has no dashboard"
    wait_until(lambda: private.read_autoscaler_report(gcs), "the monitor's report")
    assert ray.nodes()[0]["NodeID"] in private.read_autoscaler_report(gcs)["node_type_mapping"]
    assert private.read_session_name(gcs) in ray.nodes()[0]["RayletSocketName"]


def test_the_job_client_makes_requests():
    client = mock.create_autospec(JobSubmissionClient, instance=True)
    private.request_dashboard(client, "/api/version", timeout_s=1)
    client._do_request.assert_called_once_with("GET", "/api/version", timeout=1)


def test_elastic_policy_is_capped_by_free_capacity():
    scaling, reserved = ray.train.ScalingConfig(num_workers=(1, 4)), {"node": {"CPU": 3}}
    for free, expected in ((2, 2), (9, 3)):
        policy = private.make_elastic_policy(scaling, lambda free=free: free)
        policy._maybe_send_resource_request, policy._get_reserved_resources = lambda: None, lambda: reserved
        assert policy.make_decision_for_non_running_worker_group().num_workers == expected


def test_a_deployment_keeps_its_version():
    assert private.set_deployment_version(serve.deployment(SimpleNamespace), "one")._version == "one"


def test_serve_has_the_calls_for_a_quiet_shutdown(ray_cluster):
    from ray.serve._private.client import ServeControllerClient  # noqa: PLC0415
    from ray.serve._private.controller import ServeController  # noqa: PLC0415
    from ray.serve.context import _get_global_client  # noqa: F401, PLC0415

    inspect.signature(serve.delete).bind("name", _blocking=False)
    inspect.signature(ServeController.graceful_shutdown).bind(None)
    inspect.signature(ServeController.get_serve_instance_details).bind(None)
    inspect.signature(ServeController.get_http_config).bind(None)
    inspect.signature(ServeControllerClient.shutdown_cached_handles).bind(None)
    assert private.read_serve_details() == {}
    with pytest.raises(ValueError, match="SERVE_CONTROLLER_ACTOR"):
        private.stop_serve_controller(timeout_s=1)


@pytest.mark.parametrize("has_buffer", [True, False])
def test_replica_file_handlers_are_distinguished(monkeypatch, tmp_path, has_buffer):
    file = logging.handlers.MemoryHandler(1) if has_buffer else logging.FileHandler(tmp_path / "log", delay=True)
    monkeypatch.setattr(logging.getLogger("ray.serve"), "handlers", [logging.StreamHandler(), file])
    assert private.get_replica_log_handlers() == [file]


def test_an_actor_has_the_id_that_it_reports(ray_cluster):
    class Actor:
        def read_id(self):
            return ray.get_runtime_context().get_actor_id()

    actor = ray.remote(num_cpus=0)(Actor).remote()
    assert private.get_actor_id(actor) == ray.get(actor.read_id.remote())
    ray.kill(actor)


def test_the_kuberay_config_comes_from_a_callable_producer():
    inspect.signature(AutoscalingConfigProducer).bind("cluster", "namespace")
    inspect.signature(AutoscalingConfigProducer.__call__).bind(None)


def test_preemption_is_read_from_the_train_context(monkeypatch):
    assert "preemption_context" in {field.name for field in dataclasses.fields(train_context.TrainContext)}
    holder = PreemptionContext()
    monkeypatch.setattr(train_context, "get_train_context", lambda: SimpleNamespace(preemption_context=holder))
    assert private.get_preemption_info() is None
    holder.preemption_info = "drained"
    assert private.get_preemption_info() == "drained"


def test_the_trainer_leaves_out_callbacks_that_ray_has(ray_cluster):
    trainer = private.make_trainer(lambda: None, count_workers=lambda: 1)
    lean, full = trainer._create_default_callbacks(), DataParallelTrainer._create_default_callbacks(trainer)
    left_out = {type(one).__name__ for one in full} - {type(one).__name__ for one in lean}
    assert left_out == private.UNUSED_TRAIN_CALLBACKS
    assert "_initialize_and_run_controller(" in inspect.getsource(DataParallelTrainer.fit)


def test_the_router_overrides_a_method_that_ray_has():
    router = private.make_router_base()
    inspect.signature(router.__base__._choose_replica_for_request).bind(None, "request", is_retry=False)


def test_the_job_api_starts_through_the_functions_that_are_replaced():
    starts = services.start_ray_process, services.start_raylet
    with private.limit_to_job_api():
        assert not {services.start_ray_process, services.start_raylet} & set(starts)
    assert (services.start_ray_process, services.start_raylet) == starts
    assert "services.start_raylet(" in read_source("_private/node.py")
    assert "start_ray_process(" in inspect.getsource(services.start_api_server)


def test_values_are_created_once_and_deleted_by_prefix(ray_cluster):
    assert [private.write_value(b"own", "a/1", value, overwrite=False) for value in (b"x", b"y")] == [True, False]
    assert not private.write_value(b"own", "a/1", b"z") and private.write_value(b"own", "b", b"")
    assert private.list_keys(b"own", "a/") == ["a/1"] and private.read_value(b"own", "a/1") == b"z"
    private.delete_values(b"own", "a/")
    assert private.read_value(b"own", "a/1") is None and private.list_keys(b"own", "") == ["b"]


def test_this_driver_is_alive_and_an_unknown_one_is_not(ray_cluster):
    assert private.is_driver_alive(ray.get_runtime_context().get_job_id()) and not private.is_driver_alive("ff000000")
