"""State that the gateways of an endpoint share: JSON documents in the store, changed by compare-and-swap.

A gateway works on its copy of a document, and a background task merges its changes into the stored one. An idle
document costs nothing. While the store is unavailable, the gateway uses its copy and merges later. On Google Cloud
Storage, and in another bucket that has throttled one of them, the gateways take turns, so that together they write a
document at most once a second.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from typing import Generic, TypeVar

from pydantic import TypeAdapter

from lmray.common.logs import get_logger
from lmray.store.storage.retry import StoreThrottledError, StoreUnavailableError
from lmray.store.storage.store import Store
from lmray.store.upgrade.formats import split_format, with_format

State = TypeVar("State")
T = TypeVar("T")
SYNC_INTERVAL_S = 1.0
"""Delay from a change to its sync; the changes of that time are written together."""
SYNC_TIMEOUT_S = 2.0
"""Duration of a sync after which the store counts as unavailable, until a sync succeeds."""
RETRY_INTERVAL_S = 5.0
BUCKET_WRITE_INTERVAL_S = 1.0
"""The least time between two writes of a document, while the gateways take turns."""
PACED_SCHEME = "gs://"
"""Google Cloud Storage always rejects more frequent writes."""
PACED_AFTER_THROTTLE_S = 600.0
"""How long the gateways take turns in any other bucket after it has throttled one. Turns make requests wait."""
TURN_DELAY = 0.3
"""The part of that interval that a gateway waits on top. It shrinks with each turn that goes to another gateway."""
MAX_THROTTLED = 3
"""The throttled requests in one sync after which the store counts as unavailable."""
MAX_CONFLICTS = 20
MAX_JITTER_S = 0.02
_EXECUTOR = ThreadPoolExecutor(16, thread_name_prefix="lmray-shared")
"""The threads that call the store. They are not the event loop's, all of which a store that hangs would take."""
_SYNCING: dict[asyncio.Task[None], SharedDocument] = {}
_get_adapter = cache(TypeAdapter)
logger = get_logger(__name__)


class _TooSoonError(Exception):
    """The document may be written again only in `wait_s`."""

    def __init__(self, wait_s: float, *, is_urgent: bool):
        self.wait_s = wait_s
        self.is_urgent = is_urgent
        """Whether the last writer takes no turns yet. It learns to only from a write that comes before its next."""


class SharedDocument(ABC, Generic[State]):
    """One gateway's copy of the document at `key`, a dataclass whose fields have defaults. Use it on one event loop."""

    def __init__(self, store: Store, key: str, state_type: type[State]):
        self._store = store
        self._key = key
        self._state_type = state_type
        self._writer = uuid.uuid4().hex[:12]
        self.state = state_type()
        """The stored document as of the last sync."""
        self.is_offline = False
        """Whether the last sync failed or is overdue."""
        self._throttled_s = 0.0
        """When the store last throttled a gateway, in seconds since the epoch. The document tells the others."""
        self._seen: bytes | None = None
        """The stored document as it was last read or written."""
        self._written_s = -math.inf
        """When that was written, on this process's monotonic clock."""
        self._num_waits = 0
        """How often the running sync has waited for its turn."""
        self._is_due = False
        self._num_started = self._num_finished = 0
        self._task: asyncio.Task[None] | None = None
        self._hurry = asyncio.Event()
        self._progress = asyncio.Event()

    @property
    def _write_interval_s(self) -> float:
        """Zero unless the gateways take turns."""
        was_throttled = time.time() - self._throttled_s < PACED_AFTER_THROTTLE_S
        return BUCKET_WRITE_INTERVAL_S if was_throttled or self._store.location.startswith(PACED_SCHEME) else 0.0

    @abstractmethod
    async def _exchange(self) -> None:
        """One sync: merges this gateway's changes with `_update`. If it raises, they must remain for the next."""

    def schedule_sync(self, *, now: bool = False) -> None:
        """Syncs in the background: after `SYNC_INTERVAL_S`, or `now`."""
        self._is_due = True
        if self._task is None or self._task.done():
            self._hurry = asyncio.Event()
            self._progress = asyncio.Event()
            self._task = asyncio.get_running_loop().create_task(self._run())
            _SYNCING[self._task] = self
            self._task.add_done_callback(_SYNCING.pop)
        if now and not self.is_offline:
            self._hurry.set()

    async def wait_for_sync(self) -> None:
        """Waits for the running sync, or else for a new one, until it ends or is overdue."""
        if self._num_started == self._num_finished:
            self.schedule_sync()
            self._hurry.set()
        progress = self._progress
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(SYNC_TIMEOUT_S):
                    await progress.wait()
            if progress.is_set() or self.is_offline or not self._num_waits:  # waiting for a turn is not being overdue
                return

    async def sync(self) -> None:
        """Writes the changes so far and reads those of other gateways, unless `is_offline` afterwards."""
        if self._num_started > self._num_finished:
            await self.wait_for_sync()
        await self.wait_for_sync()

    async def close(self) -> None:
        """The last sync of a gateway that stops."""
        await self.sync()

    async def _run(self) -> None:
        while self._is_due:
            with suppress(TimeoutError):
                async with asyncio.timeout(RETRY_INTERVAL_S if self.is_offline else SYNC_INTERVAL_S):
                    await self._hurry.wait()
            self._hurry.clear()
            self._is_due = False
            await self._sync_once()
            await asyncio.sleep(0)  # the next sync includes what the waiters of this one do

    async def _sync_once(self) -> None:
        self._num_started += 1
        try:
            await self._exchange_in_turn()
        except Exception as error:  # no failure of the store may fail a request
            self._is_due = True
            self._go_offline(str(error))
        else:
            if self.is_offline:
                logger.warning("%s/%s is shared with the other gateways again", self._store.location, self._key)
            self.is_offline = False
            self._wake_waiters()
        finally:
            self._num_finished += 1
            self._num_waits = 0

    async def _exchange_in_turn(self) -> None:
        """Repeats the exchange until the document may be written. Each try includes the changes since the last."""
        num_throttled = 0
        while self._num_waits < MAX_CONFLICTS:
            overdue = asyncio.get_running_loop().call_later(SYNC_TIMEOUT_S, self._go_offline, "no response")
            try:
                await self._exchange()
                return
            except _TooSoonError as error:
                wait_s = error.wait_s
                is_urgent = error.is_urgent
            except StoreThrottledError:
                self._throttled_s = time.time()
                num_throttled += 1
                if num_throttled == MAX_THROTTLED:
                    raise
                wait_s = self._write_interval_s
                is_urgent = False
            finally:
                overdue.cancel()

            # Who has waited longest wakes first, so that no gateway starves.
            self._num_waits += 1
            delay_s = self._write_interval_s * TURN_DELAY / (self._num_waits + random.random())
            await asyncio.sleep(wait_s if is_urgent else wait_s + delay_s)
        raise StoreUnavailableError(f"{MAX_CONFLICTS} turns in a row went to other gateways")

    def _go_offline(self, reason: str) -> None:
        if not self.is_offline:
            message = "%s/%s cannot be updated, so this gateway counts by itself meanwhile: %s"
            logger.warning(message, self._store.location, self._key, reason)
        self.is_offline = True
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()

    async def _update(self, change: Callable[[State], T]) -> T:
        """Applies `change` to the stored document, which becomes `state`. It runs on a thread, once more after each
        conflict, and must alter nothing but its argument. An unchanged document is not written."""
        self.state, result = await run_in_store_thread(lambda: self._compare_and_swap(change))
        return result

    def _compare_and_swap(self, change: Callable[[State], T]) -> tuple[State, T]:
        adapter = _get_adapter(self._state_type)
        for _ in range(MAX_CONFLICTS):
            document = self._store.get(self._key)
            state = self._decode(document)
            before = adapter.dump_python(state)
            result = change(state)
            if (after := adapter.dump_python(state)) == before:
                return state, result
            fields = {**after, "writer": self._writer}
            self._throttled_s = max(self._throttled_s, _read_time_s(document, "throttled_s"))
            if self._write_interval_s:
                self._check_turn(document)
                fields["throttled_s"] = self._throttled_s
            fields["written_s"] = time.time()
            content = (json.dumps(with_format(fields), separators=(",", ":")) + "\n").encode()
            if self._store.compare_and_swap(self._key, document, content):
                self._seen = content
                self._written_s = time.monotonic()
                return state, result
            time.sleep(random.uniform(0.0, MAX_JITTER_S))
        raise StoreUnavailableError(f"{MAX_CONFLICTS} writes in a row conflicted with those of other gateways")

    def _check_turn(self, document: bytes | None) -> None:
        """Raises _TooSoonError if the stored `document` must not be replaced yet."""
        if document != self._seen:  # the age is taken once, so a writer whose clock is ahead delays one turn at most
            self._seen = document
            age_s = max(0.0, time.time() - _read_time_s(document, "written_s"))
            self._written_s = time.monotonic() - age_s

        wait_s = self._written_s + self._write_interval_s - time.monotonic()
        # A sync that has only just begun lets those go first that are waiting already.
        margin_s = 0.0 if self._num_waits else self._write_interval_s * TURN_DELAY
        if wait_s + margin_s > 0:
            raise _TooSoonError(wait_s, is_urgent=_read_time_s(document, "throttled_s") == -math.inf)

    def _decode(self, document: bytes | None) -> State:
        try:
            _, fields = split_format(json.loads(document or b"{}"), f"{self._store.location}/{self._key}")
            return _get_adapter(self._state_type).validate_python(fields)
        except (ValueError, TypeError):
            logger.warning("%s/%s is corrupt; rebuilding it", self._store.location, self._key)
            return self._state_type()


def _read_time_s(document: bytes | None, name: str) -> float:
    try:
        return float(json.loads(document or b"{}")[name])
    except (ValueError, LookupError, TypeError):  # it is missing or corrupt, or lacks the field
        return -math.inf


async def run_in_store_thread(operation: Callable[[], T]) -> T:
    return await asyncio.get_running_loop().run_in_executor(_EXECUTOR, operation)


async def flush_documents() -> None:
    """Writes the changes of all documents on this event loop; for a gateway that stops."""
    loop = asyncio.get_running_loop()
    await asyncio.gather(*(document.close() for task, document in list(_SYNCING.items()) if task.get_loop() is loop))
