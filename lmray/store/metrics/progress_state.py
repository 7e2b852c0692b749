"""Progress of long tasks, passed from the worker to the display through a file.

`progress.json` in a run's folder holds the last state of every task that the run has started, most recent last.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import asdict, dataclass, field
from pathlib import Path

from lmray.common.units import human_seconds
from lmray.store.storage.files import make_temporary_path

PROGRESS_FILE = "progress.json"
MIN_INTERVAL_S = 0.5
"""Minimum interval between two writes."""
MIN_OBSERVED_S = 3.0
"""Time over which a rate is observed before the remaining time is shown."""
FEW_ITEMS = 64
FEW_ITEMS_OBSERVED_S = 120.0
"""The same until FEW_ITEMS, or half of all, are done: the first may be the short ones of one batch."""

ProgressCallback = Callable[[str, int, int], None]
"""Receives a task's label, the number of finished items and their total; may be called at any rate."""


def ignore_progress(task: str, done: int, total: int) -> None:
    """The `ProgressCallback` of work that shows no progress."""


def with_label(label: str, progress: ProgressCallback) -> ProgressCallback:
    """Wraps `progress` so that task labels are prefixed with `LABEL: `."""
    return lambda task, done, total: progress(f"{label}: {task}", done, total)


@dataclass(frozen=True)
class ProgressState:
    """Progress of one task. The field names are keys in `progress.json`."""

    what: str
    """The task's label; each label gets its own bar."""
    done: int
    total: int | None
    """None while it is unknown."""
    facts: str = ""
    """Additional text, like the loss or the throughput."""
    left_s: float | None = None
    """Estimated remaining seconds, if known."""
    loss: float | None = field(default=None, compare=False)
    """The loss that `facts` shows."""

    @property
    def left(self) -> str:
        """`left_s` as text."""
        return "" if self.left_s is None else f"{human_seconds(self.left_s)} left"

    def format_line(self, elapsed_s: float) -> str:
        total = "?" if self.total is None else f"{self.total:,}"
        times = ", ".join(filter(None, (f"{human_seconds(elapsed_s)} elapsed", self.left)))
        return "  ".join(filter(None, (f"{self.what} {self.done:,}/{total}", self.facts, times)))


PROGRESS_LISTENER = ContextVar[Callable[[ProgressState], None] | None]("lmray_progress_listener", default=None)
"""A listener that also gets what this thread's displays show, for the job's record."""


class EtaEstimator:
    """Turns counts into progress states with the remaining time.

    The first items take longest: libraries warm up, and a batch finishes all its items at once. So the rate is measured
    from the first finished item on, and only counts once it has been observed for as long as that item took.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic):
        self._clock = clock
        self._task: str | None = None
        self._start = self._first = self._last = (0, 0.0)
        """Count and time at the task's first report, and when the count first and last rose."""

    def __call__(self, task: str, done: int, total: int | None) -> ProgressState:
        now = self._clock()
        if task != self._task or done < self._last[0]:
            self._task = task
            self._start = self._first = self._last = (done, now)
        if done > self._last[0]:
            self._last = (done, now)
            if self._first == self._start:
                self._first = self._last
        return ProgressState(task, done, total, left_s=None if total is None else self._estimate_left_s(total))

    def _estimate_left_s(self, total: int) -> float | None:
        _, started = self._start
        first_done, first_s = self._first
        done, last_s = self._last
        if done == total:
            return 0.0
        is_early = done < min(FEW_ITEMS, total / 2)
        if last_s - first_s < max(FEW_ITEMS_OBSERVED_S if is_early else MIN_OBSERVED_S, first_s - started):
            return None
        return (total - done) * (last_s - first_s) / (done - first_done)


class ProgressFile:
    """Writes `progress.json` on a best-effort basis: write errors never interrupt the work."""

    def __init__(self, folder: Path, *, clock: Callable[[], float] = time.monotonic):
        self.path = folder / PROGRESS_FILE
        self._clock = clock
        self._due = float("-inf")
        self._estimate = EtaEstimator(clock)
        self._states = dict[str, ProgressState]()

    def report(self, task: str, done: int, total: int) -> None:
        """A rate-limited `ProgressCallback`; a task's completion is always written."""
        self._states.pop(task, None)
        self._states[task] = self._estimate(task, done, total)
        now = self._clock()
        if now < self._due and done != total:
            return
        self._due = now + MIN_INTERVAL_S
        temporary = make_temporary_path(self.path)
        try:
            temporary.write_text(json.dumps([asdict(state) for state in self._states.values()]), encoding="utf-8")
            os.replace(temporary, self.path)
        except OSError:  # the disk is full, or the store is unavailable
            return


def count_done_items(folder: Path) -> int:
    """The finished items of all tasks in a run's `progress.json`."""
    try:
        return sum(state["done"] for state in json.loads((folder / PROGRESS_FILE).read_text(encoding="utf-8")))
    except FileNotFoundError:
        return 0


class ProgressTail:
    """Tails a run's `progress.json`, after removing the file of an earlier run."""

    def __init__(self, folder: Path):
        self.path = folder / PROGRESS_FILE
        self.path.unlink(missing_ok=True)
        self._known: list[ProgressState] = []

    def read_new(self) -> list[ProgressState]:
        """States that changed since the last call, in the order they were reported."""
        try:
            states = [ProgressState(**state) for state in json.loads(self.path.read_text(encoding="utf-8"))]
        except (OSError, ValueError):  # not created yet, or the store is unavailable
            return []
        known = self._known
        self._known = states
        return [state for state in states if state not in known]
