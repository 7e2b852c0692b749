"""The gateway deployment: it tokenizes, checks API keys and streams text. It imports its half when it starts, and no
torch."""

from __future__ import annotations

import gc
import logging
import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from fastapi import FastAPI
from ray import serve as ray_serve
from ray.serve.handle import DeploymentHandle

from lmray.config.endpoint import Gateways
from lmray.errors import ConfigError
from lmray.launcher.supervised import pause_gc
from lmray.on_ray.dashboard.serve_state import ENGINE, GATEWAY, GATEWAY_FILE
from lmray.on_ray.private import AppBuilder, get_replica_log_handlers
from lmray.on_ray.serve.handles import RoutedReplicas
from lmray.on_ray.serve.phases import publish_file
from lmray.on_ray.workers.driver_log import relay_to_endpoint
from lmray.scheduling.autoscaling import START_TIMEOUT_S
from lmray.scheduling.gateways import CORES_METRIC, CpuMeter
from lmray.scheduling.resources.torch_process import hide_torch_from_transformers
from lmray.serve.fleet.request_queue import MIN_WAIT_S
from lmray.serve.fleet.served_versions import ServedVersions
from lmray.serve.http.request_stats import ACCESS_LOG, FILTERS_LOG
from lmray.serve.keys import FileKeys
from lmray.serve.plan import ServePlan, get_artifact_ref, should_hide_torch
from lmray.store.runs.marker import EndpointMarker

SCRAPE_TIMEOUT_S = 5.0
"""Timeout for the other gateways' metrics; Prometheus waits 10 s for a scrape."""


@dataclass(frozen=True)
class GatewayModel:
    """A base model as its gateways get it."""

    plan: ServePlan
    engines: Mapping[str, Any]
    """The name of the base model or of one of its merged models -> its application, or a handle of its replicas."""
    max_length: int
    max_concurrent: int
    """Concurrent completions per request."""
    max_wait_s: float = MIN_WAIT_S
    """The expected wait for a running replica above which a request is refused."""
    start_timeout_s: float = START_TIMEOUT_S
    max_slots: int | None = None
    """The batch slots of the most replicas that it may have."""
    refuses_when_starved: bool = False


class Gateway(AppBuilder):
    """The ingress. Its app is built in the replica, on the node that has the tokenizers' folders."""

    def __init__(self, models: Sequence[GatewayModel], settings: Gateways, marker: EndpointMarker | None = None):
        self._models = models
        self._settings = settings
        self._marker = marker

    def build_app(self) -> FastAPI:
        relay_to_endpoint(self._models[0].plan.endpoint, "gateway")
        if self._marker is not None:
            self._marker.check("gateway")
        if self._settings.selects_nodes:
            _check_keys_files(self._models[0].plan)
        _route_request_logs()
        with pause_gc():
            if should_hide_torch([model.plan for model in self._models]):
                hide_torch_from_transformers()
            from lmray.serve.http.build import ModelReplicas
            from lmray.teams.app import build_endpoint_app

        models = []
        for model in self._models:
            plans = {**model.plan.merged, model.plan.model_name: model.plan}
            merged = {name: _connect_engines(engines, plans[name], model) for name, engines in model.engines.items()}
            base = merged.pop(model.plan.model_name)
            replicas = ModelReplicas(
                model.plan, base, merged, model.max_length, model.max_concurrent, model.max_wait_s, model.max_slots
            )
            models.append(replicas)
        if models[0].plan.fine_tuning is None:
            app = build_endpoint_app(models)
        else:
            # These import Ray's job client, which other endpoints have no use for.
            from lmray.on_ray.console import RayCluster
            from lmray.on_ray.jobs.ray_queue import RayQueue

            queue = RayQueue()
            app = build_endpoint_app(models, queue=queue, cluster=RayCluster(queue.get_address))

        self._record_versions(app)
        self._metrics = app.state.metrics
        if self._settings.max_replicas != 1:
            self._metrics.read_gateways = self._read_gateways
        gc.collect()
        gc.freeze()  # a full collection of the startup objects takes a third of a second
        self._cpu = CpuMeter()
        return app

    def _record_versions(self, app: FastAPI) -> None:
        file = GATEWAY_FILE.format(ray_serve.get_replica_context().replica_id.unique_id)
        catalogs = [model.catalog for model in app.state.router.models]
        versions = ServedVersions([model.plan for model in self._models], catalogs, partial(publish_file, file))
        versions.start()
        app.router.on_shutdown.append(versions.stop)

    def reconfigure(self, user_config: Mapping[str, Any]) -> None:
        """Ray Serve requires this of a deployment with a `user_config`, which is there for `lmray endpoints`."""

    async def record_autoscaling_stats(self) -> dict[str, float]:
        return {CORES_METRIC: self._cpu.read_cores()}

    async def collect_metrics(self) -> tuple[str, Any]:
        return ray_serve.get_replica_context().replica_id.unique_id, self._metrics.collect_requests()

    async def _read_gateways(self) -> dict[str, Any]:
        """The request metrics of all gateways, by replica."""
        gateways = RoutedReplicas(ray_serve.get_deployment_handle(GATEWAY), timeout_s=SCRAPE_TIMEOUT_S)
        return dict([*await gateways.call_all("collect_metrics"), await self.collect_metrics()])


def _connect_engines(engines: DeploymentHandle | str, plan: ServePlan, model: GatewayModel) -> RoutedReplicas:
    handle = ray_serve.get_deployment_handle(ENGINE, engines) if isinstance(engines, str) else engines
    version = get_artifact_ref(plan.source)
    return RoutedReplicas(
        handle,
        version=version,
        max_wait_s=model.max_wait_s,
        start_timeout_s=model.start_timeout_s,
        refuses_when_starved=model.refuses_when_starved,
    )


def _check_keys_files(plan: ServePlan) -> None:
    """Raises ConfigError if this node cannot read a keys file: without it, a gateway would go on accepting keys that
    were revoked."""
    for keys in (plan.keys, plan.admin_keys):
        if isinstance(keys, FileKeys) and not os.access(keys.path, os.R_OK):
            hint = "put it at this path on every node that `http.gateways` selects"
            raise ConfigError(keys.field, f"{keys.path} cannot be read on {socket.gethostname()}", hint=hint)


def _route_request_logs() -> None:
    """Routes the access and filter logs to this replica's Ray Serve log file only, not to the driver's terminal."""
    files = get_replica_log_handlers()
    for log in (logging.getLogger(ACCESS_LOG), logging.getLogger(FILTERS_LOG)):
        log.setLevel(logging.INFO)
        log.propagate = False
        log.handlers = list(files)
