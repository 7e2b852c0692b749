"""One writer a run in a bucket, where there are no locks: an object that its owner writes again and again.

It is taken over once it has not changed for a while, by the clock of who wants it: no machine trusts another's. Where
its owner was a process of this machine that has ended, it is taken over at once.
"""

from __future__ import annotations

import json
import os
import platform
import secrets
import threading
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, Protocol

from lmray.errors import CapacityError
from lmray.storage.files import is_running
from lmray.storage.retry import passing, say_on_stderr
from lmray.units import human_seconds

RENEW_S = 10.0
"""Between two writes of the owner."""
LOST_S = 60.0
"""An object that has not changed for so long has no owner any more."""
LOOK_S = 1.0
"""Between two looks of who wants it."""
FREE = b"{}\n"
KERNEL, PROCESSES = Path("/proc/sys/kernel/random/boot_id"), Path("/proc/self/ns/pid")
"""Linux's names for a machine since it was switched on, and for those of its processes that see each other."""


class LeaseHeldError(CapacityError):
    """The lease belongs to another process."""


class Objects(Protocol):
    """What a lease asks of a bucket."""

    def get(self, key: str) -> bytes | None: ...
    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool: ...


class Lease:
    """One process's hold on `key`. `clock`, `sleep` and `say` are for tests."""

    def __init__(
        self,
        store: Objects,
        key: str,
        *,
        place: str,
        say: Callable[[str], None] = say_on_stderr,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ):
        self._store, self._key, self._place = store, key, place
        self._say, self._clock, self._sleep = say, clock, sleep
        self._owner = {
            "host": platform.node(),
            "pid": os.getpid(),
            "machine": _machine(),
            "token": secrets.token_hex(8),
        }
        self._beats, self._written, self._lock = 0, b"", threading.Lock()

    def take(self, *, wait_s: float = 0) -> None:
        """Returns once it is this process's. Raises CapacityError where another one is alive that has not given it back
        within `wait_s`; whether it is alive shows within LOST_S."""
        began, seen, since = self._clock(), None, 0.0
        while True:
            held, now = self._store.get(self._key), self._clock()
            owner = _owner(held)
            if owner is not None and owner["token"] == self._owner["token"]:  # written, though the answer got lost
                self._written = held or b""
                return
            if owner is None or _has_ended(owner) or (held == seen and now - since >= LOST_S):
                if self._write(held):
                    return
                continue
            if held != seen:
                if seen is not None and now - began >= wait_s:
                    raise self._busy(owner)
                if seen is None:
                    self._say(
                        f"{self._place} belongs to {_name(owner)}; waiting up to {human_seconds(LOST_S)} for a sign"
                    )
                seen, since = held, now
            self._sleep(LOOK_S)

    def renew(self) -> None:
        """Keeps it. Raises CapacityError where another process has taken it over."""
        with self._lock:
            while not self._write(self._written):
                held = self._store.get(self._key)
                owner = _owner(held)
                if held is None or owner is None or owner["token"] != self._owner["token"]:
                    raise self._busy(owner or {})
                self._written = held  # a write that was done, though its answer got lost

    def give_back(self) -> None:
        """Lets the next one in at once."""
        with self._lock:
            self._store.compare_and_swap(self._key, self._written, FREE)

    def _write(self, expected: bytes | None) -> bool:
        self._beats += 1
        content = (json.dumps({**self._owner, "beats": self._beats}) + "\n").encode()
        if not self._store.compare_and_swap(self._key, expected, content):
            return False
        self._written = content
        return True

    def _busy(self, owner: dict[str, Any]) -> LeaseHeldError:
        who = f" ({_name(owner)})" if owner else ""
        hint = "wait for it, stop it, or choose another `name`"
        return LeaseHeldError(self._place, f"another process is running this run{who}", hint=hint)


class Renewing:
    """Renews `lease` beside the length of a block, and gives it back after it. Only the loss of the lease ends
    the renewals; `say` gets a warning for that, and one for each other error that is not transient."""

    def __init__(self, lease: Lease, *, say: Callable[[str], None] = say_on_stderr):
        self._lease, self._say, self._over = lease, say, threading.Event()
        self._thread = threading.Thread(target=self._work, name="lmray-lease", daemon=True)

    def __enter__(self) -> Lease:
        self._thread.start()
        return self._lease

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()
        try:
            self._lease.give_back()
        except Exception as error:
            if passing(error) is None:  # else it ends by itself
                raise

    def _work(self) -> None:
        reported = None
        while not self._over.wait(RENEW_S):
            try:
                self._lease.renew()
            except LeaseHeldError as error:
                self._say(f"warning: lost the lease on {error.where}: {error.found}")
                return
            except Exception as error:
                if passing(error) is None and str(error) != reported:
                    reported = str(error)
                    self._say(f"warning: renewing the lease failed and is retried: {error}")
            else:
                reported = None


def _owner(held: bytes | None) -> dict[str, Any] | None:
    """Who wrote the object; nobody where it was given back, or is none."""
    try:
        found = json.loads(held or FREE)
    except ValueError:
        return None
    return found if isinstance(found, dict) and {"host", "pid", "machine", "token"} <= found.keys() else None


def _name(owner: dict[str, Any]) -> str:
    return f"process {owner['pid']} on {owner['host']}"


def _has_ended(owner: dict[str, Any]) -> bool:
    return owner["machine"] is not None and owner["machine"] == _machine() and not is_running(owner["pid"])


@cache
def _machine() -> str | None:
    """Where a process's number names one process; None where there is no telling."""
    try:
        return f"{KERNEL.read_text(encoding='ascii').strip()} {os.readlink(PROCESSES)}"
    except OSError:
        return None
