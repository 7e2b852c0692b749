"""Multi-LoRA serving in one replica: an engine whose adapters follow the artifact store.

Requests name a version (`NAME@VERSION`), so a promotion does not affect running requests. Adapters that the job names
or an operator pinned are preloaded, including a new version as soon as it is promoted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.errors import AdapterCacheFullError, ArtifactError, LmrayError
from lmray.inference.engines.base import Engine, Request, TokenEvent
from lmray.serve.models.adapter_cache import AdapterCache, CacheLimits, LocalAdapter
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.compatibility import StoredAdapters
from lmray.serve.models.kept_adapters import KeptAdapters
from lmray.serve.models.pins import Pins
from lmray.serve.plan import ServePlan
from lmray.serve.replica.load import ReplicaLoad
from lmray.serve.tracing.environment import start_tracing
from lmray.store.storage.store import Store, open_store

logger = get_logger(__name__)

PRELOAD_TIMEOUT_S = 60.0
"""Longest wait at startup for optional preloads."""
ShareAdapter = Callable[[str, Path], Awaitable[None]]
"""Copies an adapter, given its handle and its folder here, to the replica's other nodes."""


class EngineLoader:
    """Loads adapters from the store into an engine."""

    def __init__(self, engine: Engine, adapters: StoredAdapters, share: ShareAdapter | None = None):
        self._engine = engine
        self._adapters = adapters
        self._share = share

    async def find(self, handle: str) -> LocalAdapter:
        return await asyncio.to_thread(self._adapters.find, handle)

    async def load(self, handle: str, candidate: LocalAdapter) -> None:
        """Adds the adapter to the engine, after copying it to the replica's other nodes if there are any."""
        try:
            if self._share is not None:
                await self._share(handle, candidate.folder)
            await self._engine.add_adapter(handle, candidate.folder)
        except ArtifactError as error:
            # The error reaches clients, so it names the adapter and none of this node's paths.
            found = error.found.replace(str(cache_root().resolve()), "").replace(str(cache_root()), "")
            raise ArtifactError(f"adapter `{handle}`", found, allowed=error.allowed, hint=error.hint) from None

    async def unload(self, handle: str) -> None:
        await self._engine.remove_adapter(handle)


class LiveEngine:
    """An engine with its adapter cache and artifact store."""

    def __init__(
        self, engine: Engine, plan: ServePlan, *, store: Store | None = None, share_adapter: ShareAdapter | None = None
    ):
        store = store or open_store(plan.store, retry=None)
        requirements = plan.adapter_requirements
        self.engine = engine

        limits = CacheLimits(engine.capabilities.max_adapters, plan.cache.max_bytes, plan.cache.missing_s)
        loader = EngineLoader(engine, StoredAdapters(store, requirements), share_adapter)
        self.cache = AdapterCache(loader, limits)

        self._named = tuple(adapter.artifact for adapter in plan.served if not adapter.is_pattern)
        self._planned = {f"{name}@{version[:12]}" for name, version in plan.adapters.items()}
        """Handles of the versions in the plan, in the form of an artifact's `ref`."""
        if plan.is_resumed:  # an adapter that no longer loads must not keep its base model and the others down
            self._planned.clear()
        self._pins = Pins(store, plan.endpoint)
        kept = KeptAdapters(store, plan.endpoint, plan.model_name, is_resumed=plan.is_resumed)
        self._catalog = AdapterCatalog(
            store, plan.served, requirements, reserved=plan.model_name, only=self._pinned_names, kept=kept
        )
        self._pinned: set[str] = set()

        self.demand = ReplicaLoad()
        self._tracer = start_tracing(plan.endpoint, "replica")

    async def start(self) -> None:
        """Loads the planned adapters and raises their errors. Then preloads canaries and adapters promoted or pinned
        since, whose errors do not stop the replica."""
        await asyncio.to_thread(self._catalog.refresh)
        self._pinned = self._get_handles_to_pin()
        planned = sorted(self._pinned & self._planned)
        others = sorted(self._pinned - self._planned)

        outcomes = await asyncio.gather(*(self.cache.pin(handle) for handle in planned), return_exceptions=True)
        for outcome in outcomes:
            if outcome is not None:
                raise outcome

        if others:  # in the remaining capacity; the cache logs failures
            loading = asyncio.gather(*(self.cache.pin(handle) for handle in others), return_exceptions=True)
            # Unlike `wait_for`, `wait` lets the loads go on after the timeout.
            await asyncio.wait({loading}, timeout=PRELOAD_TIMEOUT_S)

    async def stream(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """Streams `request` under a lease on its adapter; closing cancels it. Raises as the cache and the engine."""
        demand = self.demand
        if request.is_background:
            demand = ReplicaLoad()  # which is never reported

        async with AsyncExitStack() as stack:
            # First, so that the wait for an adapter counts toward the replica's load and its TTFT.
            on_token = stack.enter_context(demand.track_request(len(request.prompt_ids), weight=request.num_joined))
            await self.sync_adapters()
            if request.adapter is not None:
                await self._lease(request.adapter, stack)

            events = await stack.enter_async_context(aclosing(self._submit(request)))
            async for event in events:
                on_token(event.prefill_s)
                yield event

    def _submit(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        if self._tracer is None or not request.traceparent:
            return self.engine.submit(request)
        return self._tracer.trace_engine(self.engine.submit, request)

    def stop_tracing(self) -> None:
        """Sends the remaining spans, if the collector takes them soon."""
        if self._tracer is not None:
            self._tracer.close()
            self._tracer = None

    def is_adapter_ready(self, handle: str | None) -> bool:
        """Whether the adapter (None: the base model) is ready for requests."""
        return handle is None or self.cache.is_ready(handle)

    async def _lease(self, handle: str, stack: AsyncExitStack) -> None:
        """Holds the adapter in the cache until `stack` closes. If the cache is full, updates the pins and retries."""
        try:
            await stack.enter_async_context(self.cache.lease(handle))
        except AdapterCacheFullError:  # a stage may have moved since the last poll, which frees its old version
            await self._catalog.read_current(handle.partition("@")[0])
            self._pinned = self._get_handles_to_pin()
            self.cache.set_pinned(self._pinned)
            await stack.enter_async_context(self.cache.lease(handle))

    async def sync_adapters(self, *, force: bool = False) -> None:
        """Preloads the adapters that stages and pins name now. `force`: polls at once and retries failed loads."""
        await self._catalog.poll(now=force)
        handles = self._get_handles_to_pin()
        if force or handles != self._pinned:
            self._pinned = handles
            self.cache.set_pinned(handles)

    async def manage(self, action: str, handle: str) -> dict[str, Any]:
        """Runs an admin action: `load`, `prewarm` (load without waiting), `unload` or `follow` (poll stages and pins
        now). Returns the cache contents and the `error`, as JSON types."""
        try:
            match action:
                case "load":
                    await self.cache.prewarm(handle)
                case "prewarm":
                    self.cache.start_loading(handle)
                case "unload":
                    await self.cache.unload(handle)
                case "follow":
                    await self.sync_adapters(force=True)
        except LmrayError as error:
            return {"error": str(error), "held": self.cache.stats()}
        return {"error": None, "held": self.cache.stats()}

    @property
    def failure(self) -> str | None:
        """The reason why the engine stopped; None while it runs."""
        return self.engine.stats()["failure"]

    def stats(self) -> dict[str, Any]:
        """The engine's stats, plus the contents and counters of the adapter cache under `cache`; JSON types."""
        return {**self.engine.stats(), "cache": {"held": self.cache.stats(), **self.cache.counts}}

    def _pinned_names(self) -> tuple[str, ...]:
        """The adapters that the job names or an operator pinned; only the job's if the pins cannot be read."""
        try:
            return (*self._named, *self._pins.names())
        except (ArtifactError, OSError) as error:
            logger.warning("%s", error)
            return self._named

    def _get_handles_to_pin(self) -> set[str]:
        """Handles of the served versions, canaries included, of named and pinned adapters."""
        handles = set()
        for name in self._catalog.names:
            entry = self._catalog.get_entry(name)
            if entry is None:
                continue
            for version in (entry.current, entry.canary):
                if version is not None:
                    handles.add(version.ref)
        return handles
