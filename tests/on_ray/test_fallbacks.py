"""Removes each private name of Ray's features in turn. lmray then warns once and does without, or refuses where that
would not be safe. No Ray runs."""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import sys
from pkgutil import resolve_name
from types import SimpleNamespace
from unittest import mock

import pytest
import ray
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from ray import serve
from ray._private import services
from ray._private.node import Node
from ray.serve._private import haproxy
from ray.serve._private.deployment_state import DeploymentState
from ray.serve.schema import DeploymentStatus
from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

from lmray.config.endpoint import Http
from lmray.errors import RemoteError
from lmray.job import Resources
from lmray.on_ray import autoscaler, cluster, driver_log, lease_board, leases, private
from lmray.on_ray.compatibility import Feature, has_name, warn_once
from lmray.on_ray.jobs.client import query_dashboard
from lmray.on_ray.serve import controller, instance
from lmray.on_ray.serve.proxy import HAPROXY_VARIABLE, OPTIMIZED_VARIABLE
from lmray.on_ray.train.driver import train
from lmray.scheduling.queue import Cluster, NodeSpec
from lmray.testing.listening import listening

FEATURES = [value for value in vars(private).values() if isinstance(value, Feature)]


@pytest.fixture(autouse=True)
def _isolate(monkeypatch):
    monkeypatch.setattr(ray, "init", mock.Mock(side_effect=AssertionError("Ray started")))
    warn_once.cache_clear()
    with mock.patch.dict(os.environ):
        os.environ.pop("RAY_AUTH_MODE", None)
        yield


def remove(monkeypatch, name: str) -> None:
    """Takes an attribute, a dataclass's field or a function's parameter out of Ray."""
    module, _, path = name.partition(":")
    owner_path, _, last = path.rpartition(".")
    owner = resolve_name(f"{module}:{owner_path}")
    if inspect.isfunction(owner):
        others = [one for one in inspect.signature(owner).parameters.values() if one.name != last]
        monkeypatch.setattr(owner, "__signature__", inspect.Signature(others), raising=False)
    elif inspect.ismodule(owner):
        monkeypatch.delattr(owner, last)
    elif inspect.isclass(owner):
        monkeypatch.delitem(getattr(owner, "__dataclass_fields__", {}), last, raising=False)
        for base in owner.__mro__:
            if last in vars(base):
                monkeypatch.delattr(base, last)
    else:
        monkeypatch.setattr(sys.modules[module], owner_path, object())


def remove_token_defaults(monkeypatch):
    """As in Ray 2.58."""
    for name in ("enable_token_auth_by_default", "maybe_enable_token_auth_if_token_available"):
        monkeypatch.delattr(f"{private._TOKEN_SETUP}.{name}", raising=False)


def start_ray_serve() -> dict[str, str]:
    """The variables that Ray Serve's controller gets on a cluster that asks for HAProxy."""
    with (
        mock.patch.dict(os.environ, {HAPROXY_VARIABLE: "1"}),
        mock.patch.object(instance, "read_cluster", return_value=Cluster((NodeSpec(1, 0, 0),))),
        mock.patch.object(serve, "start") as start,
    ):
        instance._start_ray_serve(SimpleNamespace(http=Http()))
    assert start.call_args.kwargs["http_options"]["host"] == "127.0.0.1"
    return start.call_args.kwargs["controller_options"]["runtime_env"]["env_vars"]


def serve_with_haproxy():
    assert start_ray_serve()[HAPROXY_VARIABLE] == "1"


def serve_without_haproxy():
    variables = start_ray_serve()
    assert {variables[name] for name in (HAPROXY_VARIABLE, OPTIMIZED_VARIABLE, private.DIRECT_INGRESS_VARIABLE)} == {
        "0"
    }
    with (
        mock.patch.dict(os.environ, variables),
        mock.patch.object(private, "customize_cold_start"),
        mock.patch.object(private, "customize_scaling") as later_step,
    ):
        controller.customize()
    later_step.assert_called_once()


def serve_without_cold_start():
    serve_with_haproxy()
    private.customize_cold_start(lambda context: 2)


def scale_as_ray_does():
    before = dict(vars(DeploymentState))
    private.customize_scaling(dict)
    assert vars(DeploymentState) == before


def start_limited_dashboard():
    start_raylet = services.start_raylet
    with mock.patch.object(services, "start_ray_process") as start, private.limit_to_job_api():
        services.start_ray_process([], "dashboard")
        assert services.start_raylet is start_raylet
    assert start.call_args.args[0][-1].startswith("--modules-to-load=JobHead")


def start_without_monitor():
    with private.disable_monitors():
        assert Node.start_monitor(None) is None


def join_without_token():
    os.environ["RAY_AUTH_TOKEN"] = "secret"
    with pytest.MonkeyPatch.context() as patch:
        remove_token_defaults(patch)
        private.enable_token_auth()
        with pytest.raises(RemoteError, match="RAY_AUTH_MODE=token"):  # but no Ray starts without one
            cluster._start_local(1, 0)


def send_the_users_token():
    os.environ.update(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN="secret")
    assert private.get_auth_headers() == {"Authorization": "Bearer secret"}
    os.environ["RAY_AUTH_MODE"] = "disabled"
    assert private.get_auth_headers() == {}


def log_in_the_worker():
    with mock.patch.object(driver_log, "log_line") as log, driver_log.relay_worker_logs("run"):
        driver_log.log_to_driver("run", "the store is back")
    log.assert_called_once_with("the store is back")


def print_rays_notices():
    with private.intercept_raylet_messages(bool):
        pass


def give_way_to_nobody():
    poll = mock.Mock()
    with mock.patch.object(leases, "polling") as polling, leases.keep_posting("01/a/", poll, interval_s=1, loss=""):
        assert lease_board.read_leases() == [] and not lease_board.is_replica_waiting()
    polling.assert_not_called()


def leave_tunes_actors_alone():
    controller = mock.Mock()
    private.end_idle_actors(controller)
    assert not controller.mock_calls


def wait_for_nodes():
    assert autoscaler.read_autoscaler(gcs=None).is_autoscaled


def know_no_node_types():
    assert autoscaler.parse_node_types(private.read_kuberay_config("cluster", "namespace")) == ()


def ask_the_dashboard():
    os.environ["RAY_AUTH_TOKEN"] = "secret"
    app = FastAPI()

    @app.get("/{access}")
    def echo_token(access: str, request: Request):
        token = request.headers.get("authorization", "")
        return JSONResponse(token, 200 if token or access == "open" else 401)

    with listening(app) as url:
        client = SimpleNamespace(get_address=lambda: url)
        assert [query_dashboard(client, path) for path in ("/open", "/closed")] == ["", "Bearer secret"]


def see_no_preemption():
    assert private.get_preemption_info() is None


def train_in_the_working_directory():
    assert isinstance(private.make_trainer(lambda: None, count_workers=lambda: 1), DataParallelTrainer)
    assert os.environ[resolve_name("ray.train.constants:RAY_CHDIR_TO_TRIAL_DIR")] == "0"


def delete_and_wait():
    with mock.patch("ray.serve.api._get_global_client") as get_client:
        get_client().delete_apps.side_effect = TimeoutError
        private.delete_application("old")
    get_client().delete_apps.assert_called_once_with(["old"], blocking=True)


def read_the_whole_status():
    application = SimpleNamespace(deployments={"engines": SimpleNamespace(status=DeploymentStatus.UPSCALING)})
    with mock.patch.object(serve, "status", return_value=SimpleNamespace(applications={"app": application})):
        assert asyncio.run(private.read_deployment_status("app", "engines")) == "UPSCALING"


def stop_by_the_public_call():
    with mock.patch.object(instance, "_read_owner", dict), mock.patch.object(serve, "shutdown") as shutdown:
        instance._stop_ray_serve()
    shutdown.assert_called_once()


FALLBACKS = {
    private.FREE_AGENT_PORT: start_limited_dashboard,
    private.NO_LOG_MONITOR: start_without_monitor,
    private.AUTH_MODE_RELOAD: join_without_token,
    private.AUTH_HEADERS: send_the_users_token,
    private.WORKER_NOTICES: log_in_the_worker,
    private.RAYLET_MESSAGES: print_rays_notices,
    private.LEASES: give_way_to_nobody,
    private.AUTOSCALER_REPORT: wait_for_nodes,
    private.KUBERAY_CONFIG: know_no_node_types,
    private.CLIENT_REQUESTS: ask_the_dashboard,
    private.PREEMPTION_NOTICES: see_no_preemption,
    private.LEAN_TRAINER: train_in_the_working_directory,
    private.IDLE_ACTORS: leave_tunes_actors_alone,
    private.QUICK_DELETE: delete_and_wait,
    private.QUICK_STATUS: read_the_whole_status,
    private.QUIET_STOP: stop_by_the_public_call,
    private.PROXY_MIDDLEWARE: serve_with_haproxy,
    private.HAPROXY: serve_without_haproxy,
    private.COLD_START: serve_without_cold_start,
    private.REPLICA_HOLDS: scale_as_ray_does,
}
REFUSALS = {
    private.NO_API_SERVER: lambda: cluster._start_local(1, 0),
    private.NO_MONITOR: lambda: cluster._start_local(1, 0),
    private.JOB_API_ONLY: lambda: cluster._start_local(1, 0, job_api=True),
    private.FREE_RESOURCES: private.get_available_resources,
    private.ELASTIC_POLICY: lambda: train(SimpleNamespace(resources=Resources(workers={"min": 1, "max": 2}))),
    private.HAPROXY: controller.customize,  # where a Serve config has started the controller with HAProxy
}


def list_cases(scenarios):
    return [pytest.param(name, run, id=name) for feature, run in scenarios.items() for name in feature.names]


def read_warnings(capfd) -> list[str]:
    return [line for line in capfd.readouterr().err.splitlines() if line.startswith("warning: ")]


def test_this_ray_has_every_feature_and_each_has_a_case():
    assert [name for feature in FEATURES for name in feature.names if not has_name(name)] == []
    assert set(FEATURES) == {*FALLBACKS, *REFUSALS}


@pytest.mark.parametrize(("name", "run"), list_cases(FALLBACKS))
def test_a_missing_name_costs_one_warning(monkeypatch, capfd, name, run):
    remove(monkeypatch, name)
    run()
    run()
    (warning,) = read_warnings(capfd)
    assert name in warning and ray.__version__ in warning


@pytest.mark.parametrize(("name", "run"), list_cases(REFUSALS))
def test_a_missing_name_without_a_safe_fallback_is_refused_before_anything_starts(monkeypatch, name, run):
    remove(monkeypatch, name)
    with pytest.raises(RemoteError, match=name):
        run()


def test_a_missing_module_is_like_a_missing_name(monkeypatch, capfd):
    monkeypatch.setitem(sys.modules, haproxy.__name__, None)
    serve_without_haproxy()
    assert len(read_warnings(capfd)) == 1


@pytest.mark.parametrize("change", [("listen stats", "listen numbers"), ("\ndefaults\n", "\ndefaults\n  bind :81\n")])
def test_a_changed_template_costs_haproxy(monkeypatch, capfd, change):
    serve_with_haproxy()
    monkeypatch.setattr(haproxy, "HAPROXY_CONFIG_TEMPLATE", haproxy.HAPROXY_CONFIG_TEMPLATE.replace(*change))
    serve_without_haproxy()
    serve_without_haproxy()
    (warning,) = read_warnings(capfd)
    assert "HAProxy" in warning


@pytest.mark.parametrize("name", ["_channel", "_event_loop"])
def test_a_router_that_cannot_close_channels_still_follows_its_replicas(capfd, name):
    router_class = private.make_router_base()
    router = object.__new__(router_class)
    replica = SimpleNamespace(replica_id="gone", _channel=object())
    vars(replica).pop(name, None)
    router._known = [replica, replica]
    gone = property(lambda self: object()._event_loop)
    with (
        mock.patch.object(router_class, "_event_loop", gone, create=True),
        mock.patch.object(router_class.__base__, "update_replicas") as update,
    ):
        router.update_replicas([])
    update.assert_called_once_with([])
    (warning,) = read_warnings(capfd)
    assert name in warning


def test_a_log_file_without_a_buffer_is_found(monkeypatch, tmp_path):
    file = logging.FileHandler(tmp_path / "replica.log", delay=True)
    monkeypatch.setattr(logging.getLogger("ray.serve"), "handlers", [logging.StreamHandler(), file])
    assert private.get_replica_log_handlers() == [file]


@pytest.mark.parametrize("mode", [None, "disabled"])
def test_a_local_ray_gets_a_token_where_ray_would_start_without(monkeypatch, mode):
    remove_token_defaults(monkeypatch)
    monkeypatch.setattr(ray, "_config", mock.Mock())
    if mode is not None:
        os.environ["RAY_AUTH_MODE"] = mode
    modes = []
    ray.init.side_effect = lambda **options: modes.append(os.environ.get("RAY_AUTH_MODE"))

    cluster._start_local(1, 0)
    assert modes == [mode or "token"] and os.environ.get("RAY_AUTH_MODE") == mode
