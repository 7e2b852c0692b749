"""Experiment tracking: forwards the run's event log to each tracker from a thread of its own, so that a failing or slow
tracker never affects training. Runs on rank 0.

`trackers/NAME.json` in the run folder records the last step sent, and is written after sending. A resumed run repeats
some steps; the tracker receives each step once.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.components.trackers.base import TrackedRun, Tracker, TrackerSession
from lmray.context import Result
from lmray.store.metrics.events import extract_metrics, read_events
from lmray.store.metrics.names import FINAL_PREFIX, rename_scores
from lmray.store.metrics.progress import EventTail
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState

logger = get_logger(__name__)

POLL_S = 1.0
END_S = 30.0
"""Time that the end of a run waits for a tracker that is behind."""


class TrackingCallback(TrainerCallback):
    """Sends a run's metrics to `trackers`."""

    def __init__(self, trackers: Sequence[Tracker], run: TrackedRun):
        self._trackers = trackers
        self._run = run
        self._forwarders: list[_Forwarder] = []

    def on_train_begin(self, state: TrainerState, control: TrainerControl) -> None:
        self.start()

    def start(self) -> None:
        self._forwarders = [_Forwarder(tracker, self._run) for tracker in self._trackers]

    def on_run_end(self, result: Result | None) -> None:
        for forwarder in self._forwarders:
            forwarder.finish(result.status if result else "failed", result.metrics if result else {})
        for forwarder in self._forwarders:
            forwarder.join()


def reopen_trackers(folder: Path) -> None:
    """Lets the trackers of the finished run in `folder` receive the scores of another ending."""
    for path in (folder / "trackers").glob("*.json"):
        cursor = _Cursor.load(path)
        cursor.ended = False
        cursor.save()


@dataclass
class _Cursor:
    """The stored position of a tracker in the event log."""

    path: Path
    session_id: str | None = None
    step: int = 0
    ended: bool = False
    """Whether the tracker has also received the run's final result."""

    @classmethod
    def load(cls, path: Path) -> _Cursor:
        if not path.is_file():
            return cls(path)
        stored = upgrade_record(json.loads(path.read_text(encoding="utf-8")), str(path))
        return cls(path, stored["id"], stored["step"], stored["ended"])

    def save(self) -> None:
        write_json(self.path, with_format({"id": self.session_id, "step": self.step, "ended": self.ended}))


class _Forwarder:
    """The thread that feeds one tracker."""

    def __init__(self, tracker: Tracker, run: TrackedRun):
        self.tracker = tracker
        self.run = run
        self._label = f"tracker `{tracker.name}`"
        self._finished = threading.Event()
        self._status = "failed"
        self._final = {}
        self._thread = threading.Thread(target=self._work, name=f"lmray-{tracker.name}", daemon=True)
        self._thread.start()

    def finish(self, status: str, metrics: Mapping[str, float]) -> None:
        """Lets the thread end once it has sent everything."""
        self._status = status
        self._final = dict(metrics)
        self._finished.set()

    def join(self) -> None:
        self._thread.join(END_S)
        if self._thread.is_alive():
            logger.warning(f"{self._label} has not responded for {END_S:.0f} s; the run ends without it")

    def _work(self) -> None:
        try:
            self._forward()
        except Exception as error:  # a tracker's library may raise anything, and none of it may reach the training loop
            logger.warning(f"{self._label} failed, the run continues without it: {type(error).__name__}: {error}")

    def _forward(self) -> None:
        cursor = _Cursor.load(self.run.folder / "trackers" / f"{self.tracker.name}.json")
        if cursor.ended:
            return
        session = self.tracker.open(self.run, session_id=cursor.session_id, after=cursor.step)
        cursor.session_id = session.id
        cursor.step = max(cursor.step, session.last_step)
        cursor.save()
        tail = EventTail(self.run.folder / RunFolder.EVENTS)
        is_finished = False
        while not is_finished:
            is_finished = self._finished.wait(POLL_S)  # checked first, so that the last poll follows the last event
            self._send(session, cursor, tail.read_new())
        if self._status == "succeeded":
            in_events = {name for event in read_events(tail.path) for name in event}
            final = {name: value for name, value in self._final.items() if name not in in_events}
            if self.run.fields.get("train.metric_for_best_model"):
                # These curves end with a sample's score at the last step, which is not the score of the result.
                curved = [name for name in self._final if name in in_events and name.startswith("eval.")]
                final |= rename_scores({name: self._final[name] for name in curved}, FINAL_PREFIX)
            session.log(cursor.step, time.time(), final)
        session.finish(self._status)
        cursor.ended = self._status == "succeeded"
        cursor.save()

    def _send(self, session: TrackerSession, cursor: _Cursor, events: Sequence[Mapping[str, Any]]) -> None:
        new = [event for event in events if event["step"] > cursor.step]
        for event in new:
            session.log(event["step"], event["time"], extract_metrics(event))
            cursor.step = event["step"]
        if new:
            session.flush()
            cursor.save()
