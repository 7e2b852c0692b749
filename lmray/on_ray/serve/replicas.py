"""The engine deployment: each replica holds a model and its adapters in its own process, and streams tokens to a
gateway. It imports its half when it starts, so that the driver loads no torch."""

from __future__ import annotations

import asyncio
import gc
import os
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from importlib import import_module
from typing import Any

import ray
from ray import serve as ray_serve

from lmray.common.logs import get_logger
from lmray.errors import LmrayError
from lmray.inference.engines.base import (
    Engine,
    EngineConfig,
    Placement,
    PoolingInputs,
    Request,
    SamplingParams,
    TokenEvent,
)
from lmray.launcher.supervised import pause_gc
from lmray.models.loading.source import ARTIFACT_PREFIX
from lmray.on_ray.dashboard.serve_state import ENGINE_LOG_FILE
from lmray.on_ray.serve.followers import Followers
from lmray.on_ray.serve.pending_loads import PendingLoad
from lmray.on_ray.serve.phases import find_log_folder, write_replica_phase
from lmray.on_ray.workers.driver_log import flush_replica_messages, relay_to_endpoint
from lmray.on_ray.workers.gpus import hide_unassigned_gpus
from lmray.serve.plan import ServePlan
from lmray.serve.replica.coalesce import coalesce_events
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import needs_torch, start_replica
from lmray.store.runs.marker import EndpointMarker

SERVER_LOG_VARIABLE = "LMRAY_SERVER_LOG"
"""Names the file for the output of a server that an engine starts."""
LAST_MESSAGE_TIMEOUT_S = 0.2
"""How long a replica whose engine has failed may take to tell the driver why. Its requests fail over once it exits."""
logger = get_logger(__name__)


class EngineReplica:
    """One engine in its own process. If the engine fails, the process exits and Ray Serve replaces it."""

    _follower_failure: asyncio.Task[LmrayError] | None = None

    async def __init__(
        self,
        plan: ServePlan,
        config: EngineConfig,
        dtype: str,
        num_cpus: int,
        num_gpus: float,
        marker: EndpointMarker | None = None,
    ):
        relay_to_endpoint(plan.endpoint, f"replica of `{plan.model_name}`")
        if marker is not None:
            marker.check("replica")

        actor = ray.get_runtime_context().get_actor_id() or ""
        log_folder = find_log_folder()
        if actor and log_folder is not None:
            os.environ[SERVER_LOG_VARIABLE] = str(log_folder / ENGINE_LOG_FILE.format(actor))

        hide_unassigned_gpus()
        self._version = plan.source.removeprefix(ARTIFACT_PREFIX)
        report_phase = partial(write_replica_phase, plan.endpoint, actor)
        try:
            placement = Placement(num_gpus)
            followers = None
            if config.num_nodes > 1:
                followers = Followers(plan, config, placement, dtype=dtype, num_cpus=num_cpus)
                placement = followers.placement
            if needs_torch(config):
                with pause_gc():
                    import_module("lmray.inference.engines._native.loading")

            start = partial(
                start_replica, plan, config, placement, dtype=dtype, num_cpus=num_cpus, report_phase=report_phase
            )
            self._live = await self._start_engine(start, plan, followers)
            if not needs_torch(config):
                gc.freeze()  # as after the imports above: a full collection would stall every stream
            await self._live.start()
            await self._warm_up(plan)
        finally:
            report_phase(None)

    async def _start_engine(
        self, start: Callable[[], Engine], plan: ServePlan, followers: Followers | None
    ) -> LiveEngine:
        """Runs `start` in a thread, since Ray Serve may share this event loop. Raises the failure of a follower."""
        if followers is None:
            return LiveEngine(await asyncio.to_thread(start), plan)

        self._follower_failure = asyncio.create_task(followers.wait_for_failure())
        starting = asyncio.create_task(asyncio.to_thread(start))
        await asyncio.wait({starting, self._follower_failure}, return_when=asyncio.FIRST_COMPLETED)
        if not starting.done():  # it would wait for that node until its timeout
            raise self._follower_failure.result()
        return LiveEngine(starting.result(), plan, share_adapter=followers.share_adapter)

    async def _warm_up(self, plan: ServePlan) -> None:
        """Allocates memory, and fails here rather than on a user's request."""
        inputs = plan.pooling and PoolingInputs(((8, 8),), (("a", "a"),) if plan.pooling.task == "rerank" else ())
        warm_up = Request("warm-up", (0,) * (8 if inputs else 1), SamplingParams(max_tokens=1), pooling=inputs)
        async for _ in self._live.stream(warm_up):
            pass

    async def stream(self, request: Request) -> AsyncGenerator[list[TokenEvent] | PendingLoad, None]:
        hold_s = request.first_token_hold_s
        try:
            if not self._live.is_adapter_ready(request.adapter):
                yield PendingLoad(ray_serve.get_replica_context().replica_id.unique_id)
                hold_s = 0.0  # the next message tells the gateway that the adapter is loaded

            events = self._live.stream(request)
            messages = coalesce_events(events, request.stream_interval_s, first_hold_s=hold_s, version=self._version)
            async with aclosing(messages):
                async for message in messages:
                    yield message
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
        return self._live.demand.report(self._live.engine.stats().get("kv_cache_usage"))

    async def check_health(self) -> None:
        await self._live.sync_adapters(force=True)
        self._exit_if_engine_failed()

    def __del__(self) -> None:
        """Ray Serve calls this once a replica that stops has finished its requests, and then kills the process."""
        if hasattr(self, "_live"):  # or its start has failed
            self._live.stop_tracing()

    def _exit_if_engine_failed(self) -> None:
        """Exits if the engine has failed, before any request sees the error. Requests without a token then fail over as
        from any dead replica, and no new ones are routed here in the time until a health check fails."""
        follower = self._follower_failure
        failure = follower.result() if follower is not None and follower.done() else self._live.failure
        if failure is not None:
            logger.error("replica exits because its engine failed: %s", failure)
            flush_replica_messages(LAST_MESSAGE_TIMEOUT_S)
            os._exit(1)
