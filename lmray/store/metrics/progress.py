"""The driver's display of a run's progress: its steps and other long tasks.

A thread reads `events.jsonl` and `progress.json` in the run folder, so the run itself can be anywhere.
"""

from __future__ import annotations

import json
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TextIO

from lmray.store.metrics.display import display_polled
from lmray.store.metrics.events import extract_metrics
from lmray.store.metrics.progress_state import ProgressState, ProgressTail
from lmray.store.run_folder import RunFolder

_FORMATS = {
    "train.loss": "loss {:.4f}",
    "eval.loss": "val loss {:.4f}",
    "train.learning_rate": "lr {:.2e}",
    "train.tokens_per_s": "{:,.0f} tokens/s",
}


class EventTail:
    """Tails an event log, also across rewrites of the file."""

    def __init__(self, path: Path):
        self.path = path
        self._inode = 0
        self._offset = 0

    def read_new(self) -> list[dict[str, Any]]:
        """Complete events added since the last call."""
        try:
            with open(self.path, "rb") as file:
                stat = self.path.stat()
                if stat.st_ino != self._inode or stat.st_size < self._offset:
                    self._inode = stat.st_ino
                    self._offset = 0
                file.seek(self._offset)
                content = file.read()
        except OSError:  # not created yet, or the store is unavailable
            return []
        complete = content[: content.rfind(b"\n") + 1]
        self._offset += len(complete)
        return [event for line in complete.splitlines() if (event := _parse_event(line)) is not None]


def _parse_event(line: bytes) -> dict[str, Any] | None:
    """The event on a line of the log; None for a line that a kill truncated."""
    try:
        return json.loads(line)
    except ValueError:
        return None


@dataclass
class StepProgress:
    """A run's step count, latest metrics and speed, accumulated from its events."""

    total: int | None = None
    """Total optimizer steps; None until the plan is written."""
    step: int = 0
    latest: dict[str, float] = field(default_factory=dict)
    """The last value of each metric."""
    pace: list[tuple[int, float]] = field(default_factory=list)
    """Step and time of the first and of the last event of this attempt."""
    attempt: int | None = None
    best_metric: str | None = None
    """The job's `train.metric_for_best_model`, which is shown beside the losses."""

    def add(self, events: list[dict[str, Any]]) -> None:
        """Applies new events in order."""
        for event in events:
            self.step = event["step"]
            self.latest |= extract_metrics(event)
            first = self.pace[:1] if event.get("attempt") == self.attempt else []
            self.attempt = event.get("attempt")
            self.pace = [*first, (event["step"], event["time"])]

    def state(self) -> ProgressState | None:
        """The run's latest progress; None before the first step."""
        loss = self.latest.get("train.loss", self.latest.get("eval.loss"))
        state = ProgressState("step", self.step, self.total, self._format_metrics(), self._left_s(), loss)
        return state if self.step else None

    def _left_s(self) -> float | None:
        """Estimated remaining seconds, or None without enough data."""
        if self.total is None or len(self.pace) < 2 or self.pace[1][0] <= self.pace[0][0]:
            return None
        (first, started), (last, now) = self.pace
        return (self.total - last) * (now - started) / (last - first)

    def _format_metrics(self) -> str:
        parts = [text.format(self.latest[name]) for name, text in _FORMATS.items() if name in self.latest]
        name = self.best_metric
        if name in self.latest and name not in _FORMATS:  # near the start, since a narrow terminal cuts the line
            parts.insert(1, f"val {name.removeprefix('eval.')} {self.latest[name]:.4f}")
        return "  ".join(parts)


class RunProgress:
    """Reads a run's progress from its folder: its steps and other long tasks."""

    def __init__(self, folder: Path):
        self._folder = folder
        self._steps = StepProgress()
        self._events = EventTail(folder / RunFolder.EVENTS)
        self._progress = ProgressTail(folder)
        self._latest: list[ProgressState] = []

    def poll(self) -> list[ProgressState]:
        """New states, latest last; if there are none, the latest one again."""
        states = self._progress.read_new()
        events = self._events.read_new()
        self._steps.add(events)
        if self._steps.total is None and self._steps.step:
            self._steps.total = read_total_steps(self._folder)
            self._steps.best_metric = _read_plan(self._folder).get("fields", {}).get("train.metric_for_best_model")
        if events and (state := self._steps.state()) is not None:
            states.append(state)
        self._latest = states[-1:] or self._latest
        return states or self._latest


def display_run_progress(folder: Path, *, stream: TextIO | None = None) -> AbstractContextManager[None]:
    """A context manager that shows the progress of the run in `folder` on `stream` (default: stderr). Call it before
    the run starts: it removes an earlier run's progress file."""
    return display_polled(RunProgress(folder).poll, stream=stream)


def read_total_steps(folder: Path) -> int | None:
    """Total optimizer steps of the run in `folder`; None until its plan is written."""
    return _read_plan(folder).get("steps")


def _read_plan(folder: Path) -> dict[str, Any]:
    try:
        return json.loads((folder / RunFolder.PLAN).read_text(encoding="utf-8"))
    except (OSError, ValueError):  # the next poll tries again
        return {}
