"""The deployments of an endpoint: engine replicas and the gateway, each in its own process.

The gateway tokenizes, checks API keys and streams text; each engine replica holds a model and its adapters. Tokens pass
between them through a streaming handle call. Each imports its half when it starts, so that only replicas load torch.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import socket
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import ray
from fastapi import FastAPI
from ray import serve as ray_serve
from ray.exceptions import RayActorError, RayError, RayTaskError
from ray.serve.exceptions import BackPressureError, DeploymentUnavailableError, RayServeException
from ray.serve.handle import DeploymentHandle

from lmray.config.endpoint import Gateways
from lmray.engines.base import EngineConfig, Placement, PoolingInputs, Request, SamplingParams, TokenEvent
from lmray.errors import CapacityError, ConfigError, LmrayError, RemoteError
from lmray.launcher.failures import describe_failure, find_lmray_error
from lmray.launcher.supervised import pause_gc
from lmray.logs import get_logger
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.on_ray.gpus import hide_unassigned_gpus
from lmray.on_ray.private import AppBuilder, get_replica_log_handlers
from lmray.on_ray.serve.followers import Followers
from lmray.on_ray.serve.pending_loads import PendingLoad, add_pending_load, remove_pending_load
from lmray.on_ray.serve.phases import find_log_folder, publish_file, write_replica_phase
from lmray.on_ray.serve_state import ENGINE, ENGINE_LOG_FILE, GATEWAY, GATEWAY_FILE
from lmray.serve.fleet.served_versions import ServedVersions
from lmray.serve.fleet.startup import StartupWatch
from lmray.serve.http.request_stats import ACCESS_LOG, FILTERS_LOG
from lmray.serve.keys import FileKeys
from lmray.serve.plan import ServePlan, get_artifact_ref
from lmray.serve.replica.coalesce import CoalescingBuffer
from lmray.serve.replica.live import LiveEngine

BROADCAST_TIMEOUT_S = 60.0
"""Timeout of a call to all replicas."""
SCRAPE_TIMEOUT_S = 5.0
"""Timeout for the other gateways' metrics; Prometheus waits 10 s for a scrape."""
SERVER_LOG_VARIABLE = "LMRAY_SERVER_LOG"
"""Names the file for the output of a server that an engine starts."""
START_FAILURE_TEXT = "failed to start"
"""In a deployment's message from a replica's failed start until the deployment is healthy."""
logger = get_logger("ray.serve")


class EngineReplica:
    """One engine in its own process. If the engine fails, the process exits and Ray Serve replaces it."""

    _follower_failure: asyncio.Task[LmrayError] | None = None

    async def __init__(self, plan: ServePlan, config: EngineConfig, dtype: str, num_cpus: int, num_gpus: float):
        actor = ray.get_runtime_context().get_actor_id() or ""
        log_folder = find_log_folder()
        if actor and log_folder is not None:
            os.environ[SERVER_LOG_VARIABLE] = str(log_folder / ENGINE_LOG_FILE.format(actor))

        report_phase = partial(write_replica_phase, plan.endpoint, actor)
        try:
            await self._start(plan, config, dtype, num_cpus, num_gpus, report_phase)
        finally:
            report_phase(None)

    async def _start(
        self,
        plan: ServePlan,
        config: EngineConfig,
        dtype: str,
        num_cpus: int,
        num_gpus: float,
        report_phase: Callable[[str], None],
    ) -> None:
        hide_unassigned_gpus()
        self._interval_s = plan.stream_interval_s
        self._version = plan.source.removeprefix(ARTIFACT_PREFIX)
        followers = None
        if config.num_nodes > 1:
            followers = Followers(plan, config, Placement(num_gpus), dtype=dtype, num_cpus=num_cpus)
        with pause_gc():
            from lmray.serve.replica.start import download_model, start_engine

        report_phase("downloading")
        await asyncio.to_thread(download_model, plan, config)

        report_phase("loading")
        start = partial(start_engine, plan, config, dtype=dtype, num_cpus=num_cpus, num_gpus=num_gpus)
        if followers is None:
            self._live = LiveEngine(start(), plan)
        else:
            self._follower_failure = asyncio.create_task(followers.wait_for_failure())
            starting = asyncio.create_task(asyncio.to_thread(start, placement=followers.placement))
            await asyncio.wait({starting, self._follower_failure}, return_when=asyncio.FIRST_COMPLETED)
            if not starting.done():  # it would wait for that node until its timeout
                raise self._follower_failure.result()
            self._live = LiveEngine(starting.result(), plan, share_adapter=followers.share_adapter)
        await self._live.start()
        inputs = plan.pooling and PoolingInputs(((8, 8),), (("a", "a"),) if plan.pooling.task == "rerank" else ())
        warm_up = Request("warm-up", (0,) * (8 if inputs else 1), SamplingParams(max_tokens=1), pooling=inputs)
        async for _ in self._live.stream(warm_up):
            pass  # warm-up: allocates memory, and fails here rather than on a user's request

    async def stream(self, request: Request) -> AsyncGenerator[list[TokenEvent] | PendingLoad, None]:
        version: str | None = self._version  # sent with the first event only
        try:
            if not self._live.is_adapter_ready(request.adapter):
                yield PendingLoad(ray_serve.get_replica_context().replica_id.unique_id)
            async with aclosing(CoalescingBuffer(self._live.stream(request), self._interval_s)) as buffer:
                while events := await buffer.drain():
                    yield [replace(events[0], version=version), *events[1:]]
                    version = None
        except LmrayError:
            self._exit_if_engine_failed()
            raise

    async def stats(self) -> dict[str, Any]:
        self._exit_if_engine_failed()
        replica = ray_serve.get_replica_context().replica_id.unique_id
        return {"replica": replica, "version": self._version, **self._live.stats()}

    async def manage(self, action: str, handle: str) -> dict[str, Any]:
        result = await self._live.manage(action, handle)
        return {"replica": ray_serve.get_replica_context().replica_id.unique_id, **result}

    async def record_autoscaling_stats(self) -> dict[str, float]:
        return self._live.demand.report()

    async def check_health(self) -> None:
        await self._live.sync_adapters(force=True)
        self._exit_if_engine_failed()

    def _exit_if_engine_failed(self) -> None:
        """Exits if the engine has failed, before any request sees the error. Requests without a token then fail over as
        from any dead replica, and no new ones are routed here in the time until a health check fails."""
        follower = self._follower_failure
        failure = follower.result() if follower is not None and follower.done() else self._live.failure
        if failure is not None:
            logger.error("replica exits because its engine failed: %s", failure)
            os._exit(1)


@dataclass(frozen=True)
class GatewayModel:
    """A base model as its gateways get it."""

    plan: ServePlan
    engines: Mapping[str, Any]
    """The name of the base model or of one of its merged models -> its application, or a handle of its replicas."""
    max_length: int
    max_concurrent: int
    """Concurrent completions per request."""


class Gateway(AppBuilder):
    """The ingress. Its app is built in the replica, on the node that has the tokenizers' folders."""

    def __init__(self, models: Sequence[GatewayModel], settings: Gateways):
        self._models = models
        self._settings = settings

    def build_app(self) -> FastAPI:
        if self._settings.selects_nodes:
            _check_keys_files(self._models[0].plan)
        _route_request_logs()
        with pause_gc():
            from lmray.serve.http.build import ModelReplicas
            from lmray.teams.app import build_endpoint_app

        models = []
        for model in self._models:
            plans = {**model.plan.merged, model.plan.model_name: model.plan}
            merged = {name: _connect_engines(engines, plans[name]) for name, engines in model.engines.items()}
            base = merged.pop(model.plan.model_name)
            models.append(ModelReplicas(model.plan, base, merged, model.max_length, model.max_concurrent))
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
        if self._settings.max_replicas > 1:
            self._metrics.read_gateways = self._read_gateways
        gc.collect()
        gc.freeze()  # a full collection of the startup objects takes a third of a second
        return app

    def _record_versions(self, app: FastAPI) -> None:
        file = GATEWAY_FILE.format(ray_serve.get_replica_context().replica_id.unique_id)
        catalogs = [model.catalog for model in app.state.router.models]
        versions = ServedVersions([model.plan for model in self._models], catalogs, partial(publish_file, file))
        versions.start()
        app.router.on_shutdown.append(versions.stop)

    def reconfigure(self, user_config: Mapping[str, Any]) -> None:
        """Ray Serve requires this of a deployment with a `user_config`, which is there for `lmray endpoints`."""

    async def collect_metrics(self) -> tuple[str, Any]:
        return ray_serve.get_replica_context().replica_id.unique_id, self._metrics.collect_requests()

    async def _read_gateways(self) -> dict[str, Any]:
        """The request metrics of all gateways, by replica."""
        gateways = RoutedReplicas(ray_serve.get_deployment_handle(GATEWAY), timeout_s=SCRAPE_TIMEOUT_S)
        return dict([*await gateways.call_all("collect_metrics"), await self.collect_metrics()])


def _connect_engines(engines: DeploymentHandle | str, plan: ServePlan) -> RoutedReplicas:
    handle = ray_serve.get_deployment_handle(ENGINE, engines) if isinstance(engines, str) else engines
    return RoutedReplicas(handle, version=get_artifact_ref(plan.source))


def _check_keys_files(plan: ServePlan) -> None:
    """Raises ConfigError if this node cannot read a keys file: without it, a gateway would go on accepting keys that
    were revoked."""
    for keys in (plan.keys, plan.admin_keys):
        if isinstance(keys, FileKeys) and not os.access(keys.path, os.R_OK):
            hint = "put it at this path on every node that `http.gateways` selects"
            raise ConfigError(keys.field, f"{keys.path} cannot be read on {socket.gethostname()}", hint=hint)


class RoutedReplicas:
    """Streaming calls to whichever replica Ray Serve picks."""

    def __init__(
        self, engines: DeploymentHandle, *, timeout_s: float = BROADCAST_TIMEOUT_S, version: str | None = None
    ):
        """`version`: the `NAME@VERSION` that the requests were tokenized for, if the model is an artifact."""
        self._streaming = engines.options(stream=True)
        self._engines = engines
        self._timeout_s = timeout_s
        self._version = version
        self._startup = StartupWatch(self._has_failed_to_start)

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        response: Any = self._streaming.stream.remote(request)
        waiting: str | None = None
        try:
            messages = aiter(response)
            async with self._startup.guard():
                events = await anext(messages, None)
            if isinstance(events, PendingLoad):
                waiting = events.replica
                add_pending_load(waiting)
                events = await anext(messages, None)
                remove_pending_load(waiting)
                waiting = None

            while events is not None:
                self._check_version(events[0])
                for event in events:
                    yield event
                events = await anext(messages, None)
        except (RayError, RayServeException) as error:
            raise as_lmray_error(error) from None
        finally:
            remove_pending_load(waiting)
            with suppress(RayError, RayServeException):  # `cancel` raises the routing error again
                response.cancel()

    def _check_version(self, event: TokenEvent) -> None:
        """A driver gives each version its own application. A Serve config replaces gateways and replicas in place."""
        if self._version is not None and event.version not in (None, self._version):
            raise RemoteError("endpoint", "the model is being replaced by another version", hint="retry shortly")

    async def _has_failed_to_start(self) -> bool:
        try:
            status = await asyncio.to_thread(ray_serve.status)
            deployment = status.applications[self._engines.app_name].deployments[self._engines.deployment_name]
        except Exception:  # the controller is unavailable, while replicas may well be running
            return False
        is_running = any(state == "RUNNING" and count for state, count in deployment.replica_states.items())
        return not is_running and START_FAILURE_TEXT in deployment.message

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        try:
            response = self._engines.broadcast(method, *arguments)
            outcomes = await response.results_async(timeout_s=self._timeout_s, return_exceptions=True)
        except DeploymentUnavailableError:
            return []  # scaled to zero
        except (RayError, RayServeException, TimeoutError) as error:
            raise as_lmray_error(error) from None
        results = [result for result in outcomes if not isinstance(result, RayActorError)]  # skip dead replicas
        for result in results:
            if isinstance(result, Exception):
                raise as_lmray_error(result) from None
        return results


def _route_request_logs() -> None:
    """Routes the access and filter logs to this replica's Ray Serve log file only, not to the driver's terminal."""
    files = get_replica_log_handlers()
    for log in (logging.getLogger(ACCESS_LOG), logging.getLogger(FILTERS_LOG)):
        log.setLevel(logging.INFO)
        log.propagate = False
        log.handlers = list(files)


def as_lmray_error(error: Exception) -> LmrayError:
    """Converts a Ray error to an lmray error; RemoteError means that another replica may be tried."""
    if isinstance(error, BackPressureError):
        return CapacityError("endpoint", "too many requests are waiting", hint="retry shortly")
    if (inner := find_lmray_error(error)) is not None:
        return inner
    if isinstance(error, RayTaskError) and not isinstance(error, RayActorError):
        return LmrayError("endpoint", f"a replica failed: {describe_failure(error)}")
    return RemoteError("endpoint", f"no replica responded: {type(error).__name__}")
