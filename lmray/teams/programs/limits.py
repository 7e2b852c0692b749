"""Limits on the time and the memory of a validation, so that one team's file cannot hold up or end the others' work."""

from __future__ import annotations

import faulthandler
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psutil

from lmray.common.units import human_bytes, human_seconds
from lmray.errors import CapacityError
from lmray.launcher.signals import handle_signals
from lmray.store.metrics.polling import polling

MAX_MEMORY_FRACTION = 0.5
"""The memory limit, as a fraction of the machine's memory. Files that are mapped, such as weights, do not count."""
POLL_S = 0.25
GRACE_S = 60.0


@contextmanager
def limit_resources(timeout_s: float) -> Iterator[None]:
    """Raises CapacityError in the block once it exceeds a limit; for the main thread of a process of its own. If the
    block does not give way within GRACE_S of its time, the process ends."""
    max_bytes = MAX_MEMORY_FRACTION * psutil.virtual_memory().total
    deadline = time.monotonic() + timeout_s
    main_thread = threading.get_ident()
    is_active = True

    def find_excess() -> str | None:
        memory: Any = psutil.Process().memory_info()
        if memory.rss - memory.shared > max_bytes:
            return f"needs more than {human_bytes(int(max_bytes))} of memory"
        return f"takes longer than {human_seconds(timeout_s)}" if time.monotonic() > deadline else None

    def interrupt(*_: object) -> None:
        if is_active and (excess := find_excess()) is not None:
            raise CapacityError("checking the files", excess, hint="upload fewer or shorter rows")

    def poll() -> None:
        if is_active and find_excess() is not None:
            signal.pthread_kill(main_thread, signal.SIGUSR2)

    faulthandler.dump_traceback_later(timeout_s + GRACE_S, exit=True)
    with handle_signals({signal.SIGUSR2: interrupt}), polling(poll, interval_s=POLL_S, name="lmray-limits"):
        try:
            yield
        finally:
            is_active = False
            faulthandler.cancel_dump_traceback_later()
