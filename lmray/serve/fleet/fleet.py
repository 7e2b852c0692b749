"""The gateway's backend: routes a model name to an adapter version and a replica.

From here on a request names the version, so every replica serves the same one, also on a retry.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import AbstractContextManager, aclosing, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Protocol, runtime_checkable

from lmray.errors import LmrayError, RemoteError
from lmray.inference.engines.base import Request, TokenEvent
from lmray.serve.fleet.retry import Attempts, RequestGroup
from lmray.serve.fleet.single_flight import SingleFlightCache
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.tracing.current import CURRENT_TRACES

Observer = Callable[[Request, bool], AbstractContextManager[Callable[[TokenEvent], None]]]
"""Called with each attempt and whether it goes to a merged model; the context gives a callback for its events."""


class Replicas(Protocol):
    """The replicas of one model; the implementation picks one for each request."""

    def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """Streams the tokens of `request` from one replica. Raises RemoteError if it died or none responds."""
        ...

    async def call_all(self, method: str, *arguments: object) -> list[Any]:
        """Calls `method` on every running replica, skipping those that die meanwhile. Raises LmrayError."""
        ...


@runtime_checkable
class StartingReplicas(Protocol):
    """Replicas that a cluster starts on demand, which takes long and may fail."""

    async def check_start(self) -> None:
        """Raises RemoteError if no replica runs, and the last ones failed to start or the next one is starved."""
        ...

    def get_start_allowance_s(self, within_s: float) -> float:
        """The time that a start may take, if a request waited for the first replica in the last `within_s`; else 0."""
        ...


class Fleet:
    """All replicas of one base model, addressed by adapter name."""

    def __init__(
        self,
        replicas: Replicas,
        catalog: AdapterCatalog,
        canaries: Canaries,
        *,
        merged: Mapping[str, Replicas] | None = None,
        min_replicas: int = 1,
        observe: Observer | None = None,
        clock: Callable[[], float] = time.monotonic,
    ):
        """`merged` holds the replicas of each merged model, by its name. Those serve no adapters."""
        self.replicas = replicas
        self.catalog = catalog
        self.canaries = canaries
        self._merged = dict(merged or {})
        self.observe: Observer = observe or (lambda request, is_merged: nullcontext(lambda event: None))
        self._min_replicas = min_replicas
        self._clock = clock
        self._stats_caches = {
            name: SingleFlightCache(partial(self._fetch_stats, name), clock=clock) for name in self._replicas_by_model
        }

    async def ready(self) -> None:
        """`check_ready` for the base model and all merged models."""
        for name in self._replicas_by_model:
            await self.check_ready(name)

    async def check_ready(self, merged: str | None) -> None:
        """Raises RemoteError while no replica of a merged model, or of the base model (None), runs, unless a request
        would start one: the model scales to zero, its last start did not fail, and it is not starved."""
        if await self._stats_caches[merged].get():
            return
        replicas = self._replicas_by_model[merged]
        if isinstance(replicas, StartingReplicas):
            await replicas.check_start()
        if self._min_replicas > 0:
            raise RemoteError(merged or "endpoint", "no replica is running", hint="wait for one to start")

    def get_start_allowance_s(self, within_s: float) -> float:
        """The time to add to the timeout of a request that began `within_s` ago, because a model had to start."""
        starting = [one for one in self._replicas_by_model.values() if isinstance(one, StartingReplicas)]
        return max((replicas.get_start_allowance_s(within_s) for replicas in starting), default=0.0)

    async def adapters(self) -> tuple[str, ...]:
        """The names that requests may use; no replica is called."""
        await self.catalog.poll()
        return tuple(sorted((*self.catalog.names, *self._merged)))

    async def stats(self) -> list[dict[str, Any]]:
        """Each replica's engine stats from the last poll, with its time as `seen_s`. Raises LmrayError."""
        stats_by_model = await self._read_stats()
        return [replica for stats in stats_by_model.values() for replica in stats]

    async def get_merged_versions(self) -> dict[str, list[str]]:
        """For each merged model, the `NAME@VERSION`s that its replicas serve; none without replicas. Raises
        LmrayError."""
        stats_by_model = await self._read_stats()
        versions = {}
        for name in self._merged:
            versions[name] = sorted({replica["version"] for replica in stats_by_model[name]})
        return versions

    async def stream(self, request: Request, group: RequestGroup | None = None) -> AsyncGenerator[TokenEvent, None]:
        """Streams the tokens of `request`, with the retries of `lmray.serve.fleet.retry`. Closing it cancels the
        request. Raises ArtifactError for an unknown adapter, and the error of the last attempt."""
        replicas = self.replicas
        is_merged = request.adapter in self._merged
        if is_merged:
            replicas = self._merged[request.adapter or ""]
            request = replace(request, adapter=None)  # the adapter is part of these replicas' weights

        attempts = Attempts(request, group or RequestGroup(), self.catalog, self.canaries, self._clock)
        while True:
            attempt = attempts.request
            try:
                with self.observe(attempt, is_merged) as on_event:
                    async with aclosing(_send(replicas, attempt)) as events:
                        async for event in events:
                            attempts.record_token()
                            on_event(event)
                            yield event
                return
            except LmrayError as error:
                if not await attempts.prepare_retry(error):
                    raise

    @property
    def _replicas_by_model(self) -> dict[str | None, Replicas]:
        """The base model's are under None."""
        return {None: self.replicas, **self._merged}

    async def _read_stats(self) -> dict[str | None, list[dict[str, Any]]]:
        """The stats of all replicas by merged model, with the base model's under None."""
        stats = await asyncio.gather(*(cache.get() for cache in self._stats_caches.values()))
        return dict(zip(self._stats_caches, stats, strict=True))

    async def _fetch_stats(self, merged: str | None) -> list[dict[str, Any]]:
        stats = await self._replicas_by_model[merged].call_all("stats")
        seen_s = self._clock()
        return [{**replica, "seen_s": seen_s} for replica in stats]


def _send(replicas: Replicas, attempt: Request) -> AsyncGenerator[TokenEvent, None]:
    """The stream of `attempt`, within spans if its request is traced."""
    traces = CURRENT_TRACES.get()
    if not traces:
        return replicas.stream(attempt)
    return traces[0].trace_attempt(replicas.stream, attempt, joined=traces[1:])
