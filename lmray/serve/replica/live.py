"""Multi-LoRA serving in one replica: an engine whose adapters follow the artifact store.

Requests name a version (`NAME@VERSION`), so a promotion does not affect running requests. Adapters that the job names
or an operator pinned are preloaded, including a new version as soon as it is promoted.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, aclosing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from lmray.config.places import cache_root
from lmray.engines.base import Engine, Request, TokenEvent
from lmray.errors import AdapterCacheFullError, ArtifactError, LmrayError
from lmray.logs import get_logger
from lmray.serve.models.adapter_cache import AdapterCache, CacheLimits, LocalAdapter
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.compatibility import StoredAdapters
from lmray.serve.models.pins import Pins
from lmray.serve.plan import ServePlan
from lmray.storage.store import Store, open_store

logger = get_logger(__name__)

PRELOAD_TIMEOUT_S = 60.0
"""Longest wait at startup for optional preloads."""
NUM_RECENT = 32
"""Number of recent requests in the timing statistics."""
RECENT_S = 30.0
"""Age up to which a first token counts toward the mean time to first token (TTFT)."""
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
        self._pins = Pins(store, plan.endpoint)
        self._catalog = AdapterCatalog(
            store, plan.served, requirements, reserved=plan.model_name, only=self._pinned_names
        )
        self._pinned: set[str] = set()

        self.demand = ReplicaLoad()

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
        async with AsyncExitStack() as stack:
            # First, so that the wait for an adapter counts toward the replica's load and its TTFT.
            on_token = stack.enter_context(self.demand.track_request(len(request.prompt_ids)))
            await self.sync_adapters()
            if request.adapter is not None:
                await self._lease(request.adapter, stack)

            events = await stack.enter_async_context(aclosing(self.engine.submit(request)))
            previous_s: float | None = None
            async for event in events:
                on_token()
                now_s = time.perf_counter()
                if previous_s is None:
                    yield event
                else:  # timed here, because tokens may reach the gateway several at a time
                    yield replace(event, inter_token_s=now_s - previous_s)
                previous_s = now_s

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


class _Prefill(NamedTuple):
    """The timing of one request up to its first token."""

    ended_s: float
    ttft_s: float
    busy_s: float
    """The part of `ttft_s` after the previous prefill ended."""
    num_tokens: int


class ReplicaLoad:
    """Tracks running requests, prompts that await prefill, and recent TTFTs."""

    def __init__(self, clock: Callable[[], float] = time.monotonic):
        self._clock = clock
        self._waiting: dict[object, tuple[float, int]] = {}
        """The start time and prompt tokens of each request that has no token yet."""
        self._prefills: deque[_Prefill] = deque(maxlen=NUM_RECENT)
        self._last_prefill_s = float("-inf")

        self._num_requests = 0
        self._request_s = 0.0
        """The integral of the number of requests over time, from `_reported_s` to `_counted_s`."""
        self._reported_s = clock()
        self._counted_s = self._reported_s

    @contextmanager
    def track_request(self, num_tokens: int) -> Iterator[Callable[[], None]]:
        """Counts a request while the block runs. Call the callback for each token; the first call ends the prefill."""
        ticket = object()
        started_s = self._clock()
        self._waiting[ticket] = started_s, num_tokens
        self._count(+1)

        def on_token() -> None:
            if self._waiting.pop(ticket, None) is None:
                return

            now = self._clock()
            # Requests wait at the same time. Counting that time once keeps the queue out of the prefill throughput.
            busy_s = now - max(started_s, self._last_prefill_s)
            self._prefills.append(_Prefill(ended_s=now, ttft_s=now - started_s, busy_s=busy_s, num_tokens=num_tokens))
            self._last_prefill_s = now

        try:
            yield on_token
        finally:
            self._waiting.pop(ticket, None)
            self._count(-1)

    def report(self) -> dict[str, float]:
        """Returns the replica's load, and starts the next reporting interval. A value that is unknown is 0.

        - `requests`: the time average since the last report, so that short requests count too.
        - `waiting_tokens`: the prompt tokens of the requests that have no token yet.
        - `tokens_per_s`, `tokens_per_request`: the throughput and mean prompt length of the latest prefills.
        - `first_token_s`: the recent mean TTFT, or the longest ongoing wait if that is longer.
        """
        now = self._count(0)
        if now > self._reported_s:
            mean_requests = self._request_s / (now - self._reported_s)
        else:
            mean_requests = float(self._num_requests)
        self._reported_s = now
        self._request_s = 0.0

        num_prefilled = sum(prefill.num_tokens for prefill in self._prefills)
        busy_s = sum(prefill.busy_s for prefill in self._prefills)

        recent_ttfts_s = [prefill.ttft_s for prefill in self._prefills if now - prefill.ended_s <= RECENT_S]
        mean_ttft_s = sum(recent_ttfts_s) / len(recent_ttfts_s) if recent_ttfts_s else 0.0
        # Without these, a replica that is too busy to produce any first token would look fast.
        waits_s = [now - started_s for started_s, _ in self._waiting.values()]

        return {
            "requests": mean_requests,
            "waiting_tokens": float(sum(num_tokens for _, num_tokens in self._waiting.values())),
            "tokens_per_s": num_prefilled / busy_s if busy_s > 0 else 0.0,
            "tokens_per_request": num_prefilled / len(self._prefills) if self._prefills else 0.0,
            "first_token_s": max([mean_ttft_s, *waits_s]),
        }

    def _count(self, change: int) -> float:
        """Adds `change` to the number of requests and returns the current time."""
        now = self._clock()
        self._request_s += self._num_requests * (now - self._counted_s)
        self._counted_s = now
        self._num_requests += change
        return now
