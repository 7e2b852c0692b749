"""LRU cache of a replica's adapters: loads on demand and never evicts an adapter in use.

Runs on one event loop; the loader does the I/O. Adapters are keyed by handle, a name with a content digest, so new
content is a new adapter and running requests keep theirs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, Protocol

from lmray.common.logs import get_logger
from lmray.errors import AdapterCacheFullError, ArtifactError, LmrayError

logger = get_logger(__name__)


@dataclass(frozen=True)
class LocalAdapter:
    """A verified adapter on this node's disk."""

    folder: Path
    num_bytes: int
    """Size of its files, which counts against the cache."""


class AdapterLoader(Protocol):
    """Finds, loads and unloads adapters. Calls for different handles run concurrently."""

    async def find(self, handle: str) -> LocalAdapter:
        """Raises ArtifactError for an adapter that is missing or must not be served."""
        ...

    async def load(self, handle: str, candidate: LocalAdapter) -> None:
        """Raises ArtifactError for an adapter that is incompatible with the model."""
        ...

    async def unload(self, handle: str) -> None: ...


@dataclass(frozen=True)
class CacheLimits:
    """Capacity of the cache, and the time to live of load failures."""

    max_adapters: int
    max_bytes: int
    missing_s: float = 10.0
    """Time after a failure during which the same adapter is rejected without a new attempt."""


@dataclass(eq=False)
class _Entry:
    handle: str
    state: Literal["waiting", "loading", "ready", "leaving"] = "waiting"
    num_bytes: int = 0
    """Reserved capacity; 0 while it waits for some."""
    leases: int = 0
    pinned: bool = False
    draining: bool = False
    """Takes no new requests, because another adapter waits for its capacity."""
    unload_requested: bool = False
    """Unloaded as soon as it is idle, even if there is capacity."""
    last_used: int = 0
    loaded: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class AdapterCache:
    """Leases on adapters. All methods are called on one event loop."""

    def __init__(self, loader: AdapterLoader, limits: CacheLimits, *, clock: Callable[[], float] = time.monotonic):
        self._loader = loader
        self._limits = limits
        self._clock = clock
        self._entries: dict[str, _Entry] = {}
        self._failures: dict[str, tuple[float, LmrayError]] = {}
        self._capacity_lock = asyncio.Lock()  # FIFO: no load that waits for capacity is overtaken
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._num_uses = 0
        self.counts = {"hits": 0, "loads": 0, "evictions": 0, "failures": 0}

    @asynccontextmanager
    async def lease(self, handle: str) -> AsyncIterator[None]:
        """Keeps an adapter loaded while the block runs, loading it first if needed.

        Concurrent requests for one adapter share one load. Raises ArtifactError for an adapter that cannot be served,
        and AdapterCacheFullError if pinned adapters leave no capacity for it.
        """
        entry = await self._acquire(handle)
        try:
            await asyncio.shield(entry.loaded)
            yield
        finally:
            entry.leases -= 1
            self._on_release(entry)

    def is_ready(self, handle: str) -> bool:
        """Whether a lease on `handle` would begin at once."""
        entry = self._entries.get(handle)
        return entry is not None and entry.state == "ready" and not entry.draining and not entry.unload_requested

    async def prewarm(self, handle: str) -> None:
        """Loads an adapter before its first request. Raises as `lease`."""
        async with self.lease(handle):
            pass

    def start_loading(self, handle: str) -> None:
        """Starts loading an adapter in the background; the outcome shows in `stats` and the log."""
        if handle not in self._entries:
            self._failures.pop(handle, None)
            self._start_load(handle)

    async def pin(self, handle: str) -> None:
        """Loads an adapter and keeps it until `unpin`. Raises as `lease`."""
        async with self.lease(handle):
            self._entries[handle].pinned = True

    def unpin(self, handle: str) -> None:
        if (entry := self._entries.get(handle)) is not None:
            entry.pinned = False
            self._on_release(entry)

    def set_pinned(self, handles: Iterable[str]) -> None:
        """Pins exactly `handles`, loading missing ones in the background. A later call retries a failed load."""
        wanted = set(handles)
        for handle in [other.handle for other in self._entries.values() if other.pinned and other.handle not in wanted]:
            self.unpin(handle)
        for handle in wanted:
            entry = self._entries.get(handle)
            if entry is None and self._get_failure(handle) is None:
                entry = self._start_load(handle)
            if entry is not None and entry.state != "leaving" and not entry.unload_requested:
                entry.pinned = True
        self._notify()

    async def unload(self, handle: str) -> None:
        """Unloads an adapter once idle; new requests wait and reload it. Raises ArtifactError if absent or pinned."""
        entry = self._entries.get(handle)
        if entry is None or entry.state != "ready":
            allowed = ", ".join(name for name, other in self._entries.items() if other.state == "ready") or "none"
            raise ArtifactError(f"adapter `{handle}`", "is not loaded", allowed=allowed)
        if entry.pinned:
            raise ArtifactError(f"adapter `{handle}`", "is pinned", hint="unpin it first")
        entry.unload_requested = True
        self._on_release(entry)
        while self._entries.get(handle) is entry:
            await self._changed.wait()

    def stats(self) -> list[dict[str, Any]]:
        """The cache contents, most recently used first; JSON types."""
        latest = sorted(self._entries.values(), key=lambda entry: -entry.last_used)
        keys = ("handle", "state", "num_bytes", "leases", "pinned")
        return [{key: getattr(entry, key) for key in keys} for entry in latest]

    async def _acquire(self, handle: str) -> _Entry:
        """Takes a lease on the entry of `handle`, creating it if needed."""
        while True:
            if (failure := self._get_failure(handle)) is not None:
                raise failure
            entry = self._entries.get(handle)
            if entry is None:
                entry = self._start_load(handle)
            elif entry.state == "leaving" or entry.draining or entry.unload_requested:
                await self._changed.wait()
                continue
            else:
                self.counts["hits"] += entry.state == "ready"
            self._num_uses += 1
            entry.leases = entry.leases + 1
            entry.last_used = self._num_uses
            return entry

    def _start_load(self, handle: str) -> _Entry:
        entry = self._entries[handle] = _Entry(handle)
        self._spawn(self._load(entry))
        return entry

    async def _load(self, entry: _Entry) -> None:
        """Finds an adapter, reserves capacity, loads it, and resolves `entry.loaded`."""
        try:
            adapter = await self._loader.find(entry.handle)
            async with self._capacity_lock:
                await self._reserve(entry, adapter.num_bytes)
            await self._loader.load(entry.handle, adapter)
        except Exception as error:
            self.counts["failures"] += 1
            logger.warning("adapter `%s` cannot be loaded: %s", entry.handle, error)
            if isinstance(error, ArtifactError):
                self._cache_failure(entry.handle, error)
            del self._entries[entry.handle]
            entry.loaded.set_exception(error)
            entry.loaded.exception()  # mark as retrieved: all waiters may be gone
            self._notify()
            return
        self.counts["loads"] += 1
        entry.state = "ready"
        entry.loaded.set_result(None)
        self._on_release(entry)

    async def _reserve(self, entry: _Entry, num_bytes: int) -> None:
        """Reserves capacity for `entry`. Idle adapters are evicted at once; otherwise the least recently used ones are
        drained, so that the wait ends when their running requests do."""
        try:
            while not self._fits(num_bytes, self._entries.values()):
                self._check_fits_beside_pinned(entry.handle, num_bytes)
                self._evict(num_bytes)
                await self._changed.wait()
            entry.num_bytes = num_bytes
            entry.state = "loading"
        finally:
            for other in self._entries.values():
                other.draining = False
            self._notify()

    def _fits(self, num_bytes: int, held: Iterable[_Entry]) -> bool:
        """Whether one more adapter fits beside the entries of `held` that have a reservation."""
        sizes = [other.num_bytes for other in held if other.state != "waiting"]
        return len(sizes) < self._limits.max_adapters and sum(sizes) + num_bytes <= self._limits.max_bytes

    def _check_fits_beside_pinned(self, handle: str, num_bytes: int) -> None:
        pinned = [other for other in self._entries.values() if other.pinned]
        if not self._fits(num_bytes, pinned):
            held = sum(other.num_bytes for other in pinned)
            problem = f"{num_bytes} bytes do not fit beside {len(pinned)} pinned adapter(s) of {held} bytes"
            allowed = f"{self._limits.max_adapters} adapters, {self._limits.max_bytes} bytes"
            hint = "unpin one, or raise `engine.max_adapters` or `adapter_cache.max_bytes`"
            raise AdapterCacheFullError(f"adapter `{handle}`", problem, allowed=allowed, hint=hint)

    def _evict(self, num_bytes: int) -> None:
        """Evicts or drains as few adapters as needed: idle ones first, then least recently used."""
        staying = [other for other in self._entries.values() if other.state in ("loading", "ready")]
        for other in staying:
            other.draining = False
        evictable = [other for other in staying if other.state == "ready" and not other.pinned]
        for other in sorted(evictable, key=lambda other: (other.leases > 0, other.last_used)):
            if self._fits(num_bytes, staying):
                return
            staying.remove(other)
            other.draining = other.leases > 0
            if not other.draining:
                self.counts["evictions"] += 1
                self._start_unload(other)

    def _on_release(self, entry: _Entry) -> None:
        """Unloads the entry if requested, and wakes the waiters. Called after a lease, pin or load ends."""
        if entry.unload_requested and entry.state == "ready" and not entry.leases:
            self._start_unload(entry)
        self._notify()

    def _start_unload(self, entry: _Entry) -> None:
        entry.state = "leaving"
        self._spawn(self._unload(entry))

    async def _unload(self, entry: _Entry) -> None:
        try:
            await self._loader.unload(entry.handle)
        except LmrayError as error:  # a stopped engine holds nothing anyway
            logger.warning("%s", error)
        finally:
            del self._entries[entry.handle]
            self._notify()

    def _get_failure(self, handle: str) -> LmrayError | None:
        until, error = self._failures.get(handle, (0.0, None))
        return error if self._clock() < until else None

    def _cache_failure(self, handle: str, error: LmrayError) -> None:
        now = self._clock()
        self._failures = {key: failure for key, failure in self._failures.items() if now < failure[0]}
        self._failures[handle] = (now + self._limits.missing_s, error)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)  # the loop itself holds tasks weakly
        task.add_done_callback(self._tasks.discard)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
