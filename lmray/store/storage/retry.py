"""Retry with exponential backoff, for a bounded time, while storage is full or unavailable.

It does without tenacity: the commands on the store also run on a cluster of the previous release, which lacks it.
"""

from __future__ import annotations

import errno
import os
import re
import time
from collections.abc import Callable
from typing import TypeVar

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.common.units import human_seconds
from lmray.errors import CheckpointError

T = TypeVar("T")
logger = get_logger(__name__)

RETRY_TIMEOUT_S = 600.0
"""Total time for which one operation is retried."""
INITIAL_BACKOFF_S = 0.5
MAX_BACKOFF_S = 30.0
TRANSIENT_ERRNOS = frozenset(
    getattr(errno, name)
    for name in (
        *("ENOSPC", "EDQUOT", "EIO", "ENOENT", "ESTALE", "EACCES", "EPERM", "EROFS", "EBUSY", "EAGAIN", "ENOLCK"),
        *("ETIMEDOUT", "EHOSTDOWN", "EHOSTUNREACH", "ENOTCONN", "ECONNRESET", "ENODEV", "ENXIO", "EREMOTEIO"),
    )
    if hasattr(errno, name)
)
"""Transient error numbers: a full disk, a lost mount or a restarting file server."""


class StoreUnavailableError(OSError):
    """An object store is failing, overloaded or not responding."""


class StoreThrottledError(StoreUnavailableError):
    """An object store asks for fewer requests."""


def log_line(text: str) -> None:
    """Logs a formatted line: as a warning if it starts with "warning: ", else as info."""
    if text.startswith("warning: "):
        logger.warning(text.removeprefix("warning: "))
    else:
        logger.info(text)


class Retry:
    """Retries storage operations with exponential backoff. `log` is called when retries begin and when they succeed;
    workers use it to forward the lines to their driver. `clock` and `sleep` are for tests."""

    def __init__(
        self,
        *,
        log: Callable[[str], None] = log_line,
        total_s: float = RETRY_TIMEOUT_S,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ):
        self.log = log
        self.total_s = total_s
        self._clock = clock
        self._sleep = sleep

    def __call__(self, action: str, operation: Callable[[], T], *, hint: str) -> T:
        """Runs `operation`, which must be safe to repeat after a partial failure; `action` describes it ("writing
        FILE"). Raises CheckpointError with `hint` after `total_s`. Non-transient errors propagate unchanged."""
        started = None
        backoff_s = INITIAL_BACKOFF_S
        while True:
            try:
                result = operation()
            except Exception as error:
                reason = transient_reason(error)
                if reason is None:
                    raise
            else:
                if started is not None:
                    self.log(f"{action}: succeeded after retrying")
                return result
            if started is None:
                started = self._clock()
                self.log(f"{action} failed: {reason}; retrying for up to {human_seconds(self.total_s)}")
            remaining_s = started + self.total_s - self._clock()
            if remaining_s <= 0:
                raise CheckpointError(action, f"failed for {human_seconds(self.total_s)}: {reason}", hint=hint)
            with HEARTBEAT.suspend(f"{action} (retrying)"):
                self._sleep(min(backoff_s, remaining_s))
            backoff_s = min(backoff_s * 2, MAX_BACKOFF_S)


def transient_reason(error: Exception) -> str | None:
    """A description of `error` if it is transient, else None."""
    if isinstance(error, StoreUnavailableError):
        return str(error)
    if isinstance(error, OSError) and error.errno is None and error.args and isinstance(error.args[0], list):
        return str(error.args[0][-1][-1])  # shutil.Error: (source, target, reason) of each file of a tree
    number = error.errno if isinstance(error, OSError) else _parse_errno(str(error))
    if number not in TRANSIENT_ERRNOS or number is None:
        return None
    filename = getattr(error, "filename", None)
    return os.strerror(number) + (f" ({filename})" if filename else "")


def _parse_errno(text: str) -> int | None:
    """Extracts the errno from the message of a Rust library (safetensors, tokenizers), which raise their own types."""
    match = re.search(r"\(os error (\d+)\)|\bcode: (\d+), kind: ", text)
    return int(match.group(1) or match.group(2)) if match else None
