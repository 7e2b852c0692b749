"""Every private name of Ray that lmray uses, in the form of `has_name`, and what lmray refuses without one. After an
upgrade of Ray, a failure here names what has moved. No Ray runs."""

from __future__ import annotations

import ast
import asyncio
import inspect
import os
import re
import sys
from pkgutil import resolve_name
from types import SimpleNamespace
from unittest import mock

import pytest
import ray
from ray import serve
from ray.serve import autoscaling_policy
from ray.serve._private import controller as rays_controller
from ray.serve._private import haproxy
from ray.serve._private.deployment_state import DeploymentState
from ray.serve.schema import ReplicaState

from lmray.config.endpoint import Http
from lmray.errors import ConfigError, RemoteError
from lmray.on_ray import cluster, private
from lmray.on_ray.connection.compatibility import has_name
from lmray.on_ray.serve import controller, instance
from lmray.on_ray.serve.proxy import HAPROXY_VARIABLE
from lmray.scheduling.queue import Cluster, NodeSpec

LOCAL_RAY = [
    "ray:_config.initialize",
    "ray._private.node:Node.start_log_monitor",
    "ray._private.node:Node.start_monitor",
    "ray._private.ray_constants:PROCESS_TYPE_DASHBOARD",
    "ray._private.services:start_api_server",
    "ray._private.services:start_ray_process",
    "ray._private.services:start_raylet.dashboard_agent_listen_port",
]
JOB_CLIENT = "ray.job_submission:JobSubmissionClient._do_request"
CONTROLLER = [
    "ray.serve._private.config:DeploymentConfig.autoscaling_config",
    "ray.serve._private.constants:RAY_SERVE_CONTROLLER_CALLBACK_IMPORT_PATH",
    "ray.serve._private.constants:RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH",
    "ray.serve._private.deployment_info:DeploymentInfo.deployment_config",
    "ray.serve._private.deployment_state:DeploymentReplica.actor_details",
    "ray.serve._private.deployment_state:DeploymentReplica.actor_node_id",
    "ray.serve._private.deployment_state:DeploymentReplica.replica_id",
    "ray.serve._private.deployment_state:DeploymentState._get_upscale_replicas.to_add",
    "ray.serve._private.deployment_state:DeploymentState._replicas",
    "ray.serve._private.deployment_state:DeploymentState._stop_replica.graceful_stop",
    "ray.serve._private.deployment_state:DeploymentState.app_name",
    "ray.serve._private.deployment_state:DeploymentState.scale_deployment_replicas",
    "ray.serve._private.deployment_state:DeploymentState.target_info",
    "ray.serve._private.deployment_state:DeploymentState.target_num_replicas",
    "ray.serve._private.deployment_state:ReplicaStateContainer.get",
    "ray.serve._private.deployment_state:ReplicaStateContainer.remove.replica_ids",
    "ray.serve.autoscaling_policy:_get_cold_start_scale_up_replicas",
    "ray.serve.schema:ReplicaDetails.actor_name",
    "ray.serve.schema:ReplicaDetails.state",
]
HAPROXY = [
    "ray.serve._private.controller:HAProxyManager",
    "ray.serve._private.haproxy:HAPROXY_CONFIG_TEMPLATE",
    "ray.serve._private.haproxy:HAProxyApi.__init__.cfg",
    "ray.serve._private.haproxy:HAProxyApi.__init__.config_file_path",
    "ray.serve._private.haproxy:HAProxyConfig.metrics_socket_path",
    "ray.serve._private.haproxy:HAProxyConfig.server_state_base",
    "ray.serve._private.haproxy:HAProxyConfig.server_state_file",
    "ray.serve._private.haproxy:HAProxyConfig.socket_path",
    "ray.serve._private.haproxy:HAProxyManager.__ray_actor_class__.shutdown",
]
UNCHECKED = [
    # Ray Core, the GCS and the autoscaler
    "ray._private.authentication.http_token_authentication:get_auth_headers_if_auth_enabled",
    "ray._private.ray_constants:DASHBOARD_ADDRESS",
    "ray._private.ray_constants:DEBUG_AUTOSCALING_STATUS",
    "ray._private.ray_constants:KV_NAMESPACE_DASHBOARD",
    "ray._private.state:available_resources_per_node",
    "ray._private.state:state._connect_and_get_accessor",
    "ray._private.worker:print_to_stdstream",
    "ray._raylet:GcsClient",
    "ray._raylet:GlobalStateAccessor.get_actor_table",
    "ray._raylet:InnerGcsClient.address",
    "ray._raylet:InnerGcsClient.get_all_job_info",
    "ray._raylet:InnerGcsClient.get_all_resource_usage",
    "ray._raylet:InnerGcsClient.internal_kv_exists",
    "ray._raylet:InnerGcsClient.internal_kv_get",
    "ray.actor:ActorHandle._actor_id",
    "ray.autoscaler._private.kuberay.autoscaling_config:AutoscalingConfigProducer",
    "ray.autoscaler._private.kuberay.autoscaling_config:MAX_RAYCLUSTER_FETCH_TRIES",
    "ray.core.generated.gcs_pb2:ActorTableData",
    "ray.experimental.internal_kv:_internal_kv_del.del_by_prefix",
    "ray.experimental.internal_kv:_internal_kv_get",
    "ray.experimental.internal_kv:_internal_kv_list",
    "ray.experimental.internal_kv:_internal_kv_put",
    "ray.experimental.internal_kv:internal_kv_get_gcs_client",
    # Ray Train and Ray Tune
    "ray.data._internal.cluster_autoscaler.base_autoscaling_coordinator:ReservedResources",
    "ray.train._internal.base_worker_group:BaseWorkerGroup",
    "ray.train.torch:TorchTrainer._create_default_callbacks",
    "ray.train.torch:TorchTrainer._initialize_and_run_controller",
    "ray.train.v2._internal.execution.context:TrainContext.preemption_context",
    "ray.train.v2._internal.execution.context:get_train_context",
    "ray.train.v2._internal.execution.preemption:PreemptionContext.preemption_info",
    "ray.train.v2._internal.execution.scaling_policy:ScalingPolicy",
    "ray.train.v2._internal.execution.scaling_policy.elastic:ElasticScalingPolicy._count_possible_workers",
    "ray.train.v2.api.preemption:PreemptionInfo",
    "ray.tune.execution.tune_controller:TuneController._cleanup_cached_actors.force_all",
    # Ray Serve
    "ray.serve:Deployment.options._internal",
    "ray.serve:delete._blocking",
    "ray.serve._private.client:ServeControllerClient.shutdown_cached_handles",
    "ray.serve._private.common:DeploymentStatusInfo.from_proto",
    "ray.serve._private.common:RequestMetadata.internal_request_id",
    "ray.serve._private.common:RunningReplicaInfo.max_ongoing_requests",
    "ray.serve._private.constants:SERVE_CONTROLLER_NAME",
    "ray.serve._private.constants:SERVE_NAMESPACE",
    "ray.serve._private.controller:ServeController.get_deployment_status",
    "ray.serve._private.controller:ServeController.get_http_config",
    "ray.serve._private.controller:ServeController.get_serve_instance_details",
    "ray.serve._private.controller:ServeController.graceful_shutdown",
    "ray.serve.context:_get_global_client",
    "ray.serve.experimental.consistent_hash_router:ConsistentHashRouter._choose_replica_for_request.is_retry",
    "ray.serve.experimental.consistent_hash_router:ConsistentHashRouter._event_loop",
    "ray.serve.generated.serve_pb2:DeploymentStatusInfo",
    "ray.serve.request_router:RunningReplica._channel",
    "ray.serve.request_router:RunningReplica._replica_info",
    "ray.serve.request_router:RunningReplica.get_queue_len.deadline_s",
    "ray.serve.request_router:RunningReplica.update_replica_info",
]
"""The names that lmray uses without a check of its own."""
NAMES = [*LOCAL_RAY, JOB_CLIENT, *CONTROLLER, *HAPROXY, *UNCHECKED]
OWN_ATTRIBUTES = {"_folder", "_known", "_watch", "_watchers"}
"""What lmray's subclasses add to Ray's classes."""


@pytest.fixture(autouse=True)
def _isolate(monkeypatch):
    monkeypatch.setattr(ray, "init", mock.Mock(side_effect=AssertionError("Ray started")))
    monkeypatch.setattr(serve, "start", mock.Mock())
    monkeypatch.setattr(instance, "read_cluster", lambda: Cluster((NodeSpec(1, 0, 0),)))
    with mock.patch.dict(os.environ, {HAPROXY_VARIABLE: "1"}):
        os.environ.pop("RAY_AUTH_MODE", None)
        yield


def remove(monkeypatch, name: str) -> None:
    """Takes `name` out of Ray."""
    module, _, path = name.partition(":")
    owner_path, _, last = path.rpartition(".")
    owner = resolve_name(f"{module}:{owner_path}")
    if inspect.isfunction(owner):
        others = [one for one in inspect.signature(owner).parameters.values() if one.name != last]
        monkeypatch.setattr(owner, "__signature__", inspect.Signature(others), raising=False)
    elif inspect.ismodule(owner):
        monkeypatch.delattr(owner, last)
    elif inspect.isclass(owner):
        remove_from_class(monkeypatch, owner, last)
    else:
        monkeypatch.setattr(sys.modules[module], owner_path, object())


def remove_from_class(monkeypatch, cls: type, name: str) -> None:
    for fields in ("__dataclass_fields__", "model_fields"):
        monkeypatch.delitem(getattr(cls, fields, {}), name, raising=False)
    for base in cls.__mro__:
        if name in vars(base):
            monkeypatch.delattr(base, name)

    code = cls.__init__.__code__
    renamed = tuple(f"{one}_renamed" if one == name else one for one in code.co_names)
    monkeypatch.setattr(cls.__init__, "__code__", code.replace(co_names=renamed))


def start_ray_serve() -> None:
    instance._start_ray_serve(SimpleNamespace(http=Http()))


def list_patched_objects() -> list[object]:
    """What `controller.customize` changes."""
    return [dict(vars(owner)) for owner in (DeploymentState, autoscaling_policy, rays_controller, asyncio)]


def test_ray_has_every_private_name_that_lmray_uses():
    assert [name for name in NAMES if not has_name(name)] == []
    assert ReplicaState.STARTING == "STARTING" and ReplicaState.STOPPING == "STOPPING"


def test_the_list_has_every_private_name_in_the_source():
    used = set()
    for node in ast.walk(ast.parse(inspect.getsource(private))):
        if isinstance(node, ast.ImportFrom) and re.match(r"ray\..*\b(_|experimental|generated|v2)", node.module or ""):
            used.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute) and re.match("_[a-z]", node.attr):
            used.add(node.attr)
        elif isinstance(node, ast.alias | ast.keyword):
            word = node.name if isinstance(node, ast.alias) else node.arg
            if re.match("_[a-z]", word or ""):
                used.add(word)

    listed = {word for name in NAMES for word in re.split("[.:]", name)}
    assert used - OWN_ATTRIBUTES - listed == set()


def test_all_that_the_patch_of_scaling_reads_is_checked_first():
    """These attributes have public names, and belong to private classes."""
    tree = ast.parse(inspect.getsource(private.customize_scaling))
    read = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    checked = {word for name in CONTROLLER for word in re.split("[.:]", name)}
    assert read - checked == {"min_replicas"}, "only this field of AutoscalingConfig is public"


@pytest.mark.parametrize("name", LOCAL_RAY)
def test_no_local_ray_starts_without(monkeypatch, name):
    remove(monkeypatch, name)
    with pytest.raises(RemoteError, match=name):
        cluster._start_local(1, 0)


def test_no_dashboard_is_asked_without_the_check_of_redirects(monkeypatch):
    remove(monkeypatch, JOB_CLIENT)
    with pytest.raises(RemoteError, match=JOB_CLIENT):
        private.make_job_client("http://127.0.0.1:1", headers=None, verify=True, send=mock.Mock())


@pytest.mark.parametrize("name", [*CONTROLLER, *HAPROXY])
def test_ray_serve_is_neither_started_nor_patched_without(monkeypatch, name):
    remove(monkeypatch, name)
    with pytest.raises(RemoteError, match=name):
        start_ray_serve()
    serve.start.assert_not_called()

    # A Serve config starts the controller without a driver of lmray.
    before = list_patched_objects()
    with pytest.raises(RemoteError, match=name):
        controller.customize()
    assert list_patched_objects() == before


def test_a_missing_module_is_like_a_missing_name(monkeypatch):
    monkeypatch.setitem(sys.modules, haproxy.__name__, None)
    with pytest.raises(RemoteError, match=f"{HAPROXY_VARIABLE}=0"):
        start_ray_serve()

    os.environ[HAPROXY_VARIABLE] = "0"
    start_ray_serve()
    serve.start.assert_called_once()


@pytest.mark.parametrize("change", [("listen stats", "listen numbers"), ("\ndefaults\n", "\ndefaults\n  bind :81\n")])
def test_a_changed_template_is_refused_until_haproxy_is_turned_off(monkeypatch, change):
    start_ray_serve()
    serve.start.reset_mock()

    monkeypatch.setattr(haproxy, "HAPROXY_CONFIG_TEMPLATE", haproxy.HAPROXY_CONFIG_TEMPLATE.replace(*change))
    with pytest.raises(ConfigError, match=f"{HAPROXY_VARIABLE}=0"):
        start_ray_serve()
    serve.start.assert_not_called()

    os.environ[HAPROXY_VARIABLE] = "0"
    start_ray_serve()
    serve.start.assert_called_once()


@pytest.mark.parametrize("mode", [None, "disabled"])
def test_a_local_ray_requires_a_token_whatever_rays_default(monkeypatch, mode):
    monkeypatch.setattr(ray, "_config", mock.Mock())
    if mode is not None:
        os.environ["RAY_AUTH_MODE"] = mode
    modes = []
    ray.init.side_effect = lambda **options: modes.append(os.environ.get("RAY_AUTH_MODE"))

    cluster._start_local(1, 0)
    assert modes == [mode or "token"]
    assert os.environ.get("RAY_AUTH_MODE") == mode
