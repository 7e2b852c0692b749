"""Leases: the write lock of a run in an object store, held by periodically rewriting an object.

A lease expires when its object has not changed for a while, measured on the contender's clock, so clock skew does not
matter. A lease whose owner was a process on this machine that has exited is taken over at once.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

from lmray.common.logs import get_logger
from lmray.common.units import human_seconds
from lmray.errors import RunInUseError
from lmray.store.storage.files import describe_process, has_exited
from lmray.store.storage.retry import transient_reason

logger = get_logger(__name__)

RENEW_INTERVAL_S = 10.0
"""Interval between the owner's renewals."""
TTL_S = 60.0
"""A lease that was not renewed for this long has expired."""
POLL_INTERVAL_S = 1.0
"""Interval at which a contender polls the lease."""
RELEASED = b"{}\n"


class LeaseHeldError(RunInUseError):
    """The lease belongs to another process."""


class LeaseStore(Protocol):
    """The store operations that a lease needs."""

    def get(self, key: str) -> bytes | None: ...
    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool: ...


class Lease:
    """One process's lease on `key`. `clock` and `sleep` are for tests."""

    def __init__(
        self,
        store: LeaseStore,
        key: str,
        *,
        location: str,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ):
        self._store = store
        self._key = key
        self._location = location
        self._clock = clock
        self._sleep = sleep
        token = secrets.token_hex(8)
        self._owner = describe_process() | {"token": token}
        self._beats = 0
        self._written = b""
        self._lock = threading.Lock()

    def acquire(self, *, wait_s: float = 0) -> None:
        """Blocks until this process holds the lease. Raises CapacityError if a live owner has not released it within
        `wait_s`; finding out whether the owner is alive takes up to TTL_S."""
        started = self._clock()
        seen = None
        since = 0.0
        while True:
            stored = self._store.get(self._key)
            now = self._clock()
            owner = _owner(stored)
            if owner is not None and owner["token"] == self._owner["token"]:
                self._written = stored or b""  # our write succeeded, but its response was lost
                return
            if owner is None or has_exited(owner) or (stored == seen and now - since >= TTL_S):
                if self._write(stored):
                    return
                continue
            if stored != seen:
                if seen is not None and now - started >= wait_s:
                    raise self._held_error(owner)
                if seen is None:
                    ttl = human_seconds(TTL_S)
                    logger.info(f"{self._location} is locked by {_describe(owner)}; waiting up to {ttl} for its lease")
                seen = stored
                since = now
            self._sleep(POLL_INTERVAL_S)

    def renew(self) -> None:
        """Renews the lease. Raises CapacityError if another process has taken it over."""
        with self._lock:
            while not self._write(self._written):
                stored = self._store.get(self._key)
                owner = _owner(stored)
                if stored is None or owner is None or owner["token"] != self._owner["token"]:
                    raise self._held_error(owner or {})
                self._written = stored  # our write succeeded, but its response was lost

    def release(self) -> None:
        """Releases the lease, so that a contender need not wait for it to expire."""
        with self._lock:
            self._store.compare_and_swap(self._key, self._written, RELEASED)

    def _write(self, expected: bytes | None) -> bool:
        self._beats += 1
        content = (json.dumps({**self._owner, "beats": self._beats}) + "\n").encode()
        if not self._store.compare_and_swap(self._key, expected, content):
            return False
        self._written = content
        return True

    def _held_error(self, owner: dict[str, Any]) -> LeaseHeldError:
        holder = f" ({_describe(owner)})" if owner else ""
        hint = "wait for it, stop it, or choose another `name`"
        return LeaseHeldError(self._location, f"the run is in use by another process{holder}", hint=hint)


class LeaseRenewer:
    """Renews `lease` in a background thread and releases it on exit. Only losing the lease ends the renewals; that is
    logged as a warning, as is each other error that is not transient."""

    def __init__(self, lease: Lease):
        self._lease = lease
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lmray-lease", daemon=True)

    def __enter__(self) -> Lease:
        self._thread.start()
        return self._lease

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()
        try:
            self._lease.release()
        except Exception as error:
            if transient_reason(error) is None:  # after a transient error the lease expires by itself
                raise

    def _run(self) -> None:
        reported = None
        while not self._stopped.wait(RENEW_INTERVAL_S):
            try:
                self._lease.renew()
            except LeaseHeldError as error:
                logger.warning(f"lost the lease on {error.where}: {error.found}")
                return
            except Exception as error:
                if transient_reason(error) is None and str(error) != reported:
                    reported = str(error)
                    logger.warning(f"renewing the lease failed and will be retried: {error}")
            else:
                reported = None


def is_claimed(stored: bytes) -> bool:
    """Whether a lease object names an owner that may be alive."""
    owner = _owner(stored)
    return owner is not None and not has_exited(owner)


def _owner(stored: bytes | None) -> dict[str, Any] | None:
    """The owner recorded in a lease object; None if it is released, missing or corrupt."""
    try:
        owner = json.loads(stored or RELEASED)
    except ValueError:
        return None
    return owner if isinstance(owner, dict) and {"host", "pid", "machine", "token"} <= owner.keys() else None


def _describe(owner: dict[str, Any]) -> str:
    return f"process {owner['pid']} on {owner['host']}"
