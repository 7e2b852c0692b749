"""Polling in a background thread."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def polling(poll: Callable[[], None], *, interval_s: float, name: str, wait_s: float | None = None) -> Iterator[None]:
    """Calls `poll` every `interval_s` in a thread called `name`, and once more on exit so that nothing is missed.
    `wait_s` limits the wait for that last call; None waits until it returns."""
    stopped = threading.Event()

    def run() -> None:
        is_last = False
        while not is_last:
            is_last = stopped.wait(interval_s)
            poll()

    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(wait_s)
