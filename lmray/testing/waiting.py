"""Waiting for a condition that another process fulfills."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

POLL_S = 0.02
MAX_POLL_S = 0.5
PAUSE_PER_CHECK = 4
"""A check that scans all processes or asks a server would otherwise take a core from what it waits for."""


def wait_until(condition: Callable[[], object], what: str, *, timeout_s: float = 300.0) -> None:
    """Returns as soon as `condition()` is true. Raises TimeoutError with the description `what`."""
    tick = threading.Event()
    deadline = time.monotonic() + timeout_s
    while True:
        began = time.monotonic()
        if condition():
            return
        now = time.monotonic()
        if now > deadline:
            raise TimeoutError(f"timed out after {timeout_s:.0f} s waiting for: {what}")

        pause_s = min(PAUSE_PER_CHECK * (now - began), MAX_POLL_S)
        tick.wait(max(POLL_S, pause_s))
