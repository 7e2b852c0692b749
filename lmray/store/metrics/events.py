"""The event log `events.jsonl`: one line per metrics report. After a resume it holds no steps beyond the checkpoint.

`attempts.json` records where each attempt resumed, and how far the dropped events had come.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from lmray.store.storage.files import write_atomic, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_list

ATTEMPTS = "attempts.json"
HEADER_KEYS = ("step", "time", "attempt", "world_size", "replayed")
"""Keys of an event that are not metrics. `replayed`: an earlier attempt had already reported this step."""


@dataclass(frozen=True)
class Attempt:
    """One launch of a run's workers."""

    attempt: int
    """1 for the first."""
    after_step: int
    """The step of the checkpoint that it resumed from; 0 if none."""
    world_size: int
    reported: int
    """The last step that an earlier attempt reported, committed or not."""


class EventLog:
    """Appends one attempt's metrics to a file that a progress bar, a plot or `tail -f` can read as it grows."""

    def __init__(self, path: Path):
        self.path = path
        self._lock = threading.Lock()  # checkpoints are committed in a background thread
        self.attempt = Attempt(1, 0, 1, 0)
        self._attempts: list[Attempt] | None = None
        self._buffer: list[str] = []
        self._valid_bytes: int | None = None
        """File length before a failed write; the retry truncates to it."""

    def append(self, step: int, metrics: Mapping[str, float]) -> None:
        """`add` and `flush`."""
        self.add(step, metrics)
        self.flush()

    def add(self, step: int, metrics: Mapping[str, float]) -> None:
        """Buffers a report until the next `flush`."""
        attempt = self.attempt
        now = round(time.time(), 3)
        header = {"step": step, "time": now, "attempt": attempt.attempt, "world_size": attempt.world_size}
        header |= {"replayed": True} if step <= attempt.reported else {}
        line = json.dumps({**header, **metrics}, ensure_ascii=False)
        with self._lock:
            self._buffer.append(line + "\n")

    def flush(self, *, durable: bool = False) -> None:
        """Writes the buffer, with fsync if `durable`. After an OSError, a later call writes each line exactly once."""
        with self._lock:
            with open(self.path, "ab+") as file:
                if self._valid_bytes is not None:
                    file.truncate(self._valid_bytes)
                start = file.seek(0, os.SEEK_END)
                is_truncated = start and (file.seek(-1, os.SEEK_END), file.read(1))[1] != b"\n"  # by a kill
                self._valid_bytes = start
                file.write((("\n" if is_truncated else "") + "".join(self._buffer)).encode())
                file.flush()
                if durable:
                    os.fsync(file.fileno())
            self._buffer = []
            self._valid_bytes = None

    def read(self) -> list[dict[str, Any]]:
        """All complete lines."""
        return read_events(self.path)

    def begin_attempt(self, after_step: int, *, world_size: int) -> None:
        """Starts an attempt that resumes after `after_step`: drops later events, which a killed process reported but
        never committed, and records how far they went. Call it once; it is safe to retry after an OSError."""
        events = self.read()
        if self._attempts is None:
            earlier = read_attempts(self.path.parent)
            numbers = [*(attempt.attempt for attempt in earlier), *(event.get("attempt", 1) for event in events)]
            steps = [*(attempt.reported for attempt in earlier), *(event["step"] for event in events)]
            self.attempt = Attempt(max(numbers, default=0) + 1, after_step, world_size, max(steps, default=0))
            self._attempts = [*earlier, self.attempt]
        attempts = [asdict(attempt) for attempt in self._attempts]
        write_json(self.path.parent / ATTEMPTS, with_format({"attempts": attempts}))  # before anything is dropped
        lines = [json.dumps(event, ensure_ascii=False) + "\n" for event in events if event["step"] <= after_step]
        write_atomic(self.path, "".join(lines))


def read_attempts(folder: Path) -> list[Attempt]:
    """The attempts of the run in `folder`, in order."""
    path = folder / ATTEMPTS
    if not path.is_file():
        return []
    stored = json.loads(path.read_text(encoding="utf-8"))
    return [Attempt(**attempt) for attempt in upgrade_list(stored, "attempts", str(path))]


def read_events(path: Path) -> list[dict[str, Any]]:
    """All complete events of a log; lines truncated by a kill are skipped."""
    if not path.is_file():
        return []
    events = []
    for line in path.read_text(encoding="utf-8").splitlines():
        try:
            events.append(json.loads(line))
        except ValueError:
            continue
    return events


def extract_metrics(event: Mapping[str, Any]) -> dict[str, float]:
    return {name: value for name, value in event.items() if name not in HEADER_KEYS}
