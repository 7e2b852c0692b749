"""The deployments of an endpoint: engine replicas and the gateway, each in its own process.

The gateway tokenizes, checks API keys and streams text; each engine replica holds a model and its adapters. Tokens pass
between them through a streaming handle call. Each imports its half when it starts, so that only replicas load torch.
"""

from __future__ import annotations

import gc
import logging
import os
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Any

from fastapi import FastAPI
from ray import serve as ray_serve
from ray.exceptions import RayActorError, RayError, RayTaskError
from ray.serve.exceptions import BackPressureError, DeploymentUnavailableError, RayServeException
from ray.serve.handle import DeploymentHandle

from lmray.engines.base import EngineConfig, Request, SamplingParams, TokenEvent
from lmray.errors import CapacityError, LmrayError, RemoteError
from lmray.launcher.failures import describe_failure, find_lmray_error
from lmray.launcher.supervised import pause_gc
from lmray.logs import get_logger
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.on_ray.gpus import hide_unassigned_gpus
from lmray.on_ray.private import AppBuilder, get_replica_log_handlers
from lmray.on_ray.serve.pending_loads import PendingLoad, add_pending_load, remove_pending_load
from lmray.serve.http.request_stats import ACCESS_LOG, FILTERS_LOG
from lmray.serve.plan import ServePlan
from lmray.serve.replica.coalesce import CoalescingBuffer
from lmray.serve.replica.live import LiveEngine

ENGINE = "engine"
"""Name of the deployment of engine replicas, in each application."""
BROADCAST_TIMEOUT_S = 60.0
"""Timeout of a call to all replicas."""
logger = get_logger("ray.serve")


class EngineReplica:
    """One engine in its own process. If the engine fails, the process exits and Ray Serve replaces it."""

    async def __init__(self, plan: ServePlan, config: EngineConfig, dtype: str, num_cpus: int, num_gpus: int):
        hide_unassigned_gpus()
        self._interval_s, self._version = plan.stream_interval_s, plan.source.removeprefix(ARTIFACT_PREFIX)
        with pause_gc():
            from lmray.serve.replica.start import start_engine

        self._live = LiveEngine(start_engine(plan, config, dtype=dtype, num_cpus=num_cpus, num_gpus=num_gpus), plan)
        await self._live.start()
        async for _ in self._live.stream(Request("warm-up", (0,), SamplingParams(max_tokens=1))):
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
        if (failure := self._live.failure) is not None:
            logger.error("replica exits because its engine failed: %s", failure)
            os._exit(1)


class Gateway(AppBuilder):
    """The ingress. Its app is built in the replica, on the node that has the tokenizer's folder."""

    def __init__(
        self, plan: ServePlan, max_length: int, engines: DeploymentHandle, merged: dict[str, str], max_concurrent: int
    ):
        """`merged`: model name in requests -> its application. `max_concurrent`: concurrent completions per request."""
        self._plan, self._max_length, self._engines, self._merged = plan, max_length, engines, merged
        self._max_concurrent = max_concurrent

    def build_app(self) -> FastAPI:
        _route_request_logs()
        with pause_gc():
            from lmray.serve.http.build import build_gateway_app

        merged = {
            name: RoutedReplicas(ray_serve.get_deployment_handle(ENGINE, application))
            for name, application in self._merged.items()
        }
        limits = {"max_length": self._max_length, "max_concurrent": self._max_concurrent}
        app = build_gateway_app(self._plan, RoutedReplicas(self._engines), merged, **limits)
        gc.collect()
        gc.freeze()  # a full collection of the startup objects takes a third of a second
        return app


class RoutedReplicas:
    """Streaming calls to whichever replica Ray Serve picks."""

    def __init__(self, engines: DeploymentHandle):
        self._streaming = engines.options(stream=True)
        self._engines = engines

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        response: Any = self._streaming.stream.remote(request)
        waiting: str | None = None
        try:
            async for events in response:
                if isinstance(events, PendingLoad):
                    waiting = events.replica
                    add_pending_load(waiting)
                    continue
                remove_pending_load(waiting)
                waiting = None
                for event in events:
                    yield event
        except (RayError, RayServeException) as error:
            raise as_lmray_error(error) from None
        finally:
            remove_pending_load(waiting)
            with suppress(RayError, RayServeException):  # `cancel` raises the routing error again
                response.cancel()

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        try:
            response = self._engines.broadcast(method, *arguments)
            outcomes = await response.results_async(timeout_s=BROADCAST_TIMEOUT_S, return_exceptions=True)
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
        log.propagate, log.handlers = False, list(files)


def as_lmray_error(error: Exception) -> LmrayError:
    """Converts a Ray error to an lmray error; RemoteError means that another replica may be tried."""
    if isinstance(error, BackPressureError):
        return CapacityError("endpoint", "too many requests are waiting", hint="retry shortly")
    if (inner := find_lmray_error(error)) is not None:
        return inner
    if isinstance(error, RayTaskError) and not isinstance(error, RayActorError):
        return LmrayError("endpoint", f"a replica failed: {describe_failure(error)}")
    return RemoteError("endpoint", f"no replica responded: {type(error).__name__}")
