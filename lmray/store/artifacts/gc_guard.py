"""Coordinates garbage collection with concurrent registrations.

An artifact's files are stored before its record lists them, and versions share files, so a collection could remove a
file that a registration needs. The lock `objects/.removal.json` says whether a collection is running, and changes with
each collection. A registration reads the lock before and after writing, and writes again if the lock has changed.
Intact files are not written twice.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from lmray.errors import CapacityError
from lmray.store.storage.store import Store
from lmray.store.upgrade.formats import split_format, with_format

KEY = "objects/.removal.json"
POLL_INTERVAL_S = 1.0
"""Interval at which a running collection is polled."""
TTL_S = 120.0
"""A collection that has not renewed its lock for this long counts as killed. No bucket request waits this long."""


def write_guarded(store: Store, write: Callable[[], None], **timing: Any) -> None:
    """Runs `write`, which stores files and then their record, repeating it if a collection overlapped."""
    before = wait_until_idle(store, **timing)
    while True:
        write()
        after = wait_until_idle(store, **timing)
        if after == before:
            return
        before = after


def wait_until_idle(
    store: Store, *, clock: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
) -> bytes | None:
    """Waits until no collection is running, and releases the lock of a collection that was killed.

    Returns the content of the lock, or None if the store has no lock yet.
    """
    seen = None
    since = 0.0
    polled = 0.0
    while _is_running(store, document := store.get(KEY)):
        now = clock()
        # Restart the timer after an outage too, since the outage may also have stalled the lock's owner.
        if document != seen or now - polled > TTL_S / 4:
            seen = document
            since = now
        elif now - since >= TTL_S:
            store.compare_and_swap(KEY, document, _new_state(running=False))
            continue
        polled = now
        sleep(POLL_INTERVAL_S)
    return document


@contextmanager
def removal_lock(store: Store, **timing: Any) -> Iterator[Callable[[], None]]:
    """Holds the exclusive right to remove files. Yields a function to call before each removal, which renews the lock
    and raises CapacityError if another process has taken it over."""
    state = _new_state(running=True)
    while not store.compare_and_swap(KEY, wait_until_idle(store, **timing), state):
        continue

    def renew() -> None:
        nonlocal state
        renewed = _new_state(running=True)
        if not store.compare_and_swap(KEY, state, renewed):
            raise CapacityError(store.location, "the removal lock expired and was taken over", hint="try again")
        state = renewed

    try:
        yield renew
    finally:
        store.compare_and_swap(KEY, state, _new_state(running=False))


def _new_state(*, running: bool) -> bytes:
    """A lock state with a unique token."""
    return (json.dumps(with_format({"running": running, "sign": secrets.token_hex(8)})) + "\n").encode()


def _is_running(store: Store, document: bytes | None) -> bool:
    try:
        _, state = split_format(json.loads(document or b"{}"), f"{store.location}/{KEY}")
    except (ValueError, TypeError):  # the lock is corrupt, so no process is renewing it
        return False
    return bool(state.get("running"))
