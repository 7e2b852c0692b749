"""A gateway's calls to the replicas of one model, through a Ray Serve handle."""

from __future__ import annotations

import asyncio
import contextvars
import math
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress
from typing import Any

from ray import serve as ray_serve
from ray.exceptions import RayActorError, RayError, RayTaskError
from ray.serve.exceptions import BackPressureError, DeploymentUnavailableError, RayServeException
from ray.serve.handle import DeploymentHandle

from lmray.errors import CapacityError, LmrayError, RemoteError
from lmray.inference.engines.base import Request, TokenEvent
from lmray.inference.protocol.failures import StarvedError
from lmray.launcher.failures import describe_failure, find_lmray_error
from lmray.on_ray import private
from lmray.on_ray.dashboard.serve_state import has_failed_to_start, is_draining
from lmray.on_ray.serve.pending_loads import PendingLoad, add_pending_load, remove_pending_load
from lmray.on_ray.serve.waits import count_starved_replicas
from lmray.scheduling.autoscaling import START_TIMEOUT_S
from lmray.serve.fleet.request_queue import MIN_WAIT_S, RequestQueue
from lmray.serve.fleet.startup import StartupWatch, make_start_error

BROADCAST_TIMEOUT_S = 60.0
"""Timeout of a call to all replicas."""
RECENTLY_SERVED_S = 5.0
DEMAND_S = 30.0
"""How long a call stands in for refused requests in Ray Serve's queue. Ray Serve samples the length of that queue
twice in a preset's `look_back_period_s`."""


class RoutedReplicas:
    """Streaming calls to whichever replica Ray Serve picks."""

    def __init__(
        self,
        engines: DeploymentHandle,
        *,
        timeout_s: float = BROADCAST_TIMEOUT_S,
        version: str | None = None,
        max_wait_s: float = MIN_WAIT_S,
        start_timeout_s: float = START_TIMEOUT_S,
        refuses_when_starved: bool = False,
    ):
        """`version`: the `NAME@VERSION` that the requests were tokenized for, if the model is an artifact.
        `max_wait_s`: the expected wait for a running replica above which a request is refused."""
        self._streaming = engines.options(stream=True)
        self._engines = engines
        self._timeout_s = timeout_s
        self._version = version
        self._queue = RequestQueue(max_wait_s)

        self._start_timeout_s = start_timeout_s
        self._is_starved = False
        self._startup = StartupWatch(
            self._read_start_state, is_starved=lambda: self._is_starved, refuses_when_starved=refuses_when_starved
        )
        self._demand: asyncio.Task[None] | None = None
        self._is_scaling_up = False
        self._served_s = -math.inf
        self._cold_s = -math.inf
        """The last time at which a request was seen waiting while no replica ran."""

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        ticket = self._queue.enter(is_scaling_up=self._is_scaling_up)
        response: Any = None
        waiting: str | None = None
        try:
            async with self._startup.guard():
                response = _call_detached(self._streaming.stream.remote, request)
                messages = aiter(response)
                events = await anext(messages, None)
            self._queue.leave(ticket, is_served=True)
            self._served_s = time.monotonic()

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
        except StarvedError:
            if self._demand is None or self._demand.done():
                self._demand = asyncio.create_task(self._show_demand(), context=contextvars.Context())
            raise
        except DeploymentUnavailableError:  # Ray Serve has given up
            raise make_start_error() from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # Only the call was canceled: the router does that when the replica is dead.
            raise RemoteError("endpoint", "no replica responded: it was lost") from None
        except Exception as error:
            raise as_lmray_error(error) from None
        finally:
            self._queue.leave(ticket, is_served=False)
            remove_pending_load(waiting)
            if response is not None:
                with suppress(RayError, RayServeException):  # `cancel` raises the routing error again
                    response.cancel()

    async def check_start(self) -> None:
        await self._startup.check()

    def get_start_allowance_s(self, within_s: float) -> float:
        if time.monotonic() - self._cold_s > within_s:
            return 0.0
        return self._start_timeout_s

    def _check_version(self, event: TokenEvent) -> None:
        """A driver gives each version its own application. A Serve config replaces gateways and replicas in place."""
        if self._version is not None and event.version not in (None, self._version):
            raise RemoteError("endpoint", "the model is being replaced by another version", hint="retry shortly")

    async def _show_demand(self) -> None:
        """Keeps a cheap call waiting for a replica. The autoscaler sees only calls that wait, so it would give the
        replica up while clients are still being refused."""
        with suppress(Exception):  # mostly the timeout; whatever else fails, the next refusal tries again
            response = self._engines.stats.remote()
            try:
                async with asyncio.timeout(DEMAND_S):
                    await response
            finally:
                response.cancel()

    async def _read_start_state(self) -> bool:
        """Notes whether replicas run, start or are starved. Returns whether none runs, and the last ones failed to
        start."""
        if time.monotonic() - self._served_s < RECENTLY_SERVED_S:
            # Replicas run. Under an overload every gateway gets here, so it asks the controller the cheap way.
            self._queue.note_replicas(is_running=True)
            with suppress(Exception):  # the controller is unavailable
                status = await private.read_deployment_status(self._engines.app_name, self._engines.deployment_name)
                self._is_scaling_up = status == "UPSCALING"
            self._is_starved = False
            return False

        try:
            status = await asyncio.to_thread(ray_serve.status)
            deployment = status.applications[self._engines.app_name].deployments[self._engines.deployment_name]
        except Exception:  # the controller is unavailable, while replicas may well be running
            self._is_starved = False
            return False

        states = [state for state, count in deployment.replica_states.items() if count]
        self._is_scaling_up = "STARTING" in states
        self._queue.note_replicas(is_running="RUNNING" in states)
        if "RUNNING" not in states and self._queue.num_waiting:  # `/ready` also asks for a model that rests at zero
            self._cold_s = time.monotonic()

        self._is_starved = await self._read_starvation(deployment.replica_states, status.applications)
        return has_failed_to_start(deployment.message, is_running="RUNNING" in states)

    async def _read_starvation(self, replica_states: Mapping[Any, int], applications: Mapping[str, Any]) -> bool:
        """Whether all replicas are starved, except those that stop. The arguments are from Ray Serve's status."""
        if {state for state, count in replica_states.items() if count} - {"STOPPING"} != {"STARTING"}:
            return False
        application = self._engines.app_name
        others = {name: other.status for name, other in applications.items() if name != application}
        if is_draining(application.partition(":")[0], others):
            return False

        # One of several new replicas may have its resources, and will answer once it has loaded the model.
        return await asyncio.to_thread(count_starved_replicas, application) >= replica_states["STARTING"]

    async def call_all(self, method: str, *arguments: object) -> list[Any]:
        try:
            response = _call_detached(self._engines.broadcast, method, *arguments)
            outcomes = await response.results_async(timeout_s=self._timeout_s, return_exceptions=True)
        except DeploymentUnavailableError:
            return []  # scaled to zero
        except Exception as error:
            raise as_lmray_error(error) from None
        of_dead_replica = (RayActorError, asyncio.CancelledError)
        results = [result for result in outcomes if not isinstance(result, of_dead_replica)]
        for result in results:
            if isinstance(result, Exception):
                raise as_lmray_error(result) from None
        return results


def _call_detached(call: Callable[..., Any], *arguments: object) -> Any:
    """Calls outside the context of the present HTTP request. Ray Serve would cancel the call if that client left, while
    others may wait for it too: a batch of embeddings, the replicas' statistics."""
    return contextvars.Context().run(call, *arguments)


def as_lmray_error(error: Exception) -> LmrayError:
    """Converts the error of a call to an lmray error; RemoteError means that another replica may be tried."""
    if isinstance(error, BackPressureError):
        return CapacityError("endpoint", "too many requests are waiting", hint="retry shortly")
    if (inner := find_lmray_error(error)) is not None:
        return inner
    if isinstance(error, RayTaskError) and not isinstance(error, RayActorError):
        return LmrayError("endpoint", f"a replica failed: {describe_failure(error)}")
    if isinstance(error, RayError | RayServeException | TimeoutError) or type(error).__module__.startswith("grpc"):
        return RemoteError("endpoint", f"no replica responded: {type(error).__name__}")
    return LmrayError("endpoint", f"a replica failed: {type(error).__name__}: {error}")  # gRPC does not wrap it
