"""Heartbeat for the hang watchdog: working code reports progress, and the watchdog reads it.

A process is one rank of one run, so it has one heartbeat: `HEARTBEAT`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from threading import Lock


class Heartbeat:
    """Progress signals of a process. Any thread may send them."""

    def __init__(self):
        self.num_beats = 0
        self.step = 0
        """The current optimizer step."""
        self.activity = "starting"
        self._num_suspended = 0
        self._lock = Lock()

    def beat(self, activity: str, *, step: int | None = None) -> None:
        """Records that `activity` begins, in the same optimizer step unless `step` is given."""
        self.step = self.step if step is None else step
        self.activity = activity
        self.num_beats += 1

    @property
    def is_suspended(self) -> bool:
        return self._num_suspended > 0

    @contextmanager
    def suspend(self, activity: str) -> Iterator[None]:
        """Suspends the watchdog's timeout within the block: `activity` is unbounded, or has its own timeout."""
        self.beat(activity)
        with self._lock:
            self._num_suspended += 1
        try:
            yield
        finally:
            with self._lock:
                self._num_suspended -= 1
            self.beat(f"after {activity}")


HEARTBEAT = Heartbeat()
