"""Coordinates garbage collection with concurrent registrations.

An artifact's files are stored before its record lists them, and versions share files, so a collection could remove a
file that a registration needs. The lock `objects/.removal.json` says whether a collection is running, and changes with
each collection. A registration reads the lock before and after writing, and writes again if the lock has changed.
Intact files are not written twice.

A full disk has no room for the lock's content. A collection then holds the file lock under which that content changes,
and changes only the file's time.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.common.units import human_seconds
from lmray.errors import CapacityError
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.files import describe_process, has_exited, is_disk_full, is_locked
from lmray.store.storage.store import Store
from lmray.store.upgrade.formats import split_format, with_format

KEY = "objects/.removal.json"
POLL_INTERVAL_S = 1.0
"""Interval at which a running collection is polled."""
TTL_S = 120.0
"""A collection that has not renewed its lock for this long counts as killed. No bucket request waits this long."""
logger = get_logger(__name__)


def write_guarded(store: Store, write: Callable[[], None], **timing: Any) -> None:
    """Runs `write`, which stores files and then their record, repeating it if a collection overlapped."""
    before = _observe_idle(store, **timing)
    while True:
        write()
        after = _observe_idle(store, **timing)
        if after == before:
            return
        before = after


def _observe_idle(store: Store, **timing: Any) -> object:
    """Waits until no collection is running, and returns a value that the next collection changes."""
    document = wait_until_idle(store, **timing)
    if not isinstance(store, FileStore):
        return document

    stamp = store.stamp(KEY)
    lock = store.lock(KEY)
    if is_locked(Path(lock.lock_file)):  # by a collection on a full disk
        with lock:
            stamp = store.stamp(KEY)
    return document, stamp


def wait_until_idle(
    store: Store, *, clock: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
) -> bytes | None:
    """Waits until no collection is running, and releases the lock of a collection that was killed on another machine.

    Returns the content of the lock, or None if the store has no lock yet.
    """
    seen = None
    since = 0.0
    polled = 0.0
    while _is_running(store, document := store.get(KEY)):
        now = clock()
        if seen is None:
            logger.info(f"waiting for a removal in {store.location}; if that was killed, up to {human_seconds(TTL_S)}")
        # Restart the timer after an outage too, since the outage may also have stalled the lock's owner.
        if document != seen or now - polled > TTL_S / 4:
            seen = document
            since = now
        elif now - since >= TTL_S:
            _release(store, document)
            continue
        polled = now
        sleep(POLL_INTERVAL_S)
    return document


@contextmanager
def removal_lock(store: Store, **timing: Any) -> Iterator[Callable[[], None]]:
    """Holds the exclusive right to remove files. Yields a function to call before each removal, which renews the lock
    and raises CapacityError if another process has taken it over."""
    state = _new_state(running=True)
    while True:
        idle = wait_until_idle(store, **timing)
        try:
            if store.compare_and_swap(KEY, idle, state):
                break
            continue
        except OSError as error:
            if not (is_disk_full(error) and isinstance(store, FileStore)):
                raise

        assert isinstance(store, FileStore)
        with store.lock(KEY):
            if store.get(KEY) == idle:
                (store.root / KEY).touch()
                yield lambda: None
                return

    def renew() -> None:
        nonlocal state
        renewed = _new_state(running=True)
        try:
            is_held = store.compare_and_swap(KEY, state, renewed)
        except OSError as error:
            if is_disk_full(error) and store.get(KEY) == state:  # the removal is about to make room
                return
            raise
        if not is_held:
            raise CapacityError(store.location, "the removal lock expired and was taken over", hint="try again")
        state = renewed

    try:
        yield renew
    finally:
        _release(store, state)


def _release(store: Store, state: bytes | None) -> None:
    try:
        store.compare_and_swap(KEY, state, _new_state(running=False))
    except OSError as error:
        if not is_disk_full(error):
            raise
        store.compare_and_swap(KEY, state, b"")


def _new_state(*, running: bool) -> bytes:
    """A lock state with a unique token."""
    state = {"running": running, "sign": secrets.token_hex(8), "owner": describe_process()}
    return (json.dumps(with_format(state)) + "\n").encode()


def _is_running(store: Store, document: bytes | None) -> bool:
    try:
        _, state = split_format(json.loads(document or b"{}"), f"{store.location}/{KEY}")
    except (ValueError, TypeError):  # the lock is corrupt, so no process is renewing it
        return False
    return bool(state.get("running")) and not has_exited(state.get("owner", {}))
