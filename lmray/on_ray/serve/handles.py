"""A gateway's calls to the replicas of one model, through a Ray Serve handle."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

from ray import serve as ray_serve
from ray.exceptions import RayActorError, RayError, RayTaskError
from ray.serve.exceptions import BackPressureError, DeploymentUnavailableError, RayServeException
from ray.serve.handle import DeploymentHandle

from lmray.engines.base import Request, TokenEvent
from lmray.errors import CapacityError, LmrayError, RemoteError
from lmray.launcher.failures import describe_failure, find_lmray_error
from lmray.on_ray.serve.pending_loads import PendingLoad, add_pending_load, remove_pending_load
from lmray.serve.fleet.startup import StartupWatch

BROADCAST_TIMEOUT_S = 60.0
"""Timeout of a call to all replicas."""
START_FAILURE_TEXT = "failed to start"
"""In a deployment's message from a replica's failed start until the deployment is healthy."""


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


def as_lmray_error(error: Exception) -> LmrayError:
    """Converts a Ray error to an lmray error; RemoteError means that another replica may be tried."""
    if isinstance(error, BackPressureError):
        return CapacityError("endpoint", "too many requests are waiting", hint="retry shortly")
    if (inner := find_lmray_error(error)) is not None:
        return inner
    if isinstance(error, RayTaskError) and not isinstance(error, RayActorError):
        return LmrayError("endpoint", f"a replica failed: {describe_failure(error)}")
    return RemoteError("endpoint", f"no replica responded: {type(error).__name__}")
