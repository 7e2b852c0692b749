"""Job queues without Ray."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from lmray.context import LocalContext
from lmray.errors import LmrayError
from lmray.job import load
from lmray.launcher.state import Event, JobRecord, Launched
from lmray.store.runs.storage import open_run_storage
from lmray.teams.fine_tuning.record import PROGRAM, FineTuningRecord
from lmray.teams.programs.attempt import BaseAttempt
from lmray.teams.programs.fine_tune import fine_tune
from lmray.teams.programs.validate import validate
from lmray.teams.queue import Progress, Submission, SubmissionState
from lmray.train.program import train


class FakeQueue:
    """Records submissions, and runs none. A test sets their `states`, and the `progress` of those that have not
    started at once."""

    def __init__(self) -> None:
        self.submissions: dict[str, Submission] = {}
        self.states: dict[str, SubmissionState] = {}
        self.progress: dict[str, Progress] = {}
        self.stops: set[str] = set()

    def submit(self, submission: Submission) -> None:
        self.submissions.setdefault(submission.id, submission)
        self.states.setdefault(submission.id, "active")

    def get_state(self, id: str) -> SubmissionState:
        return self.states.get(id, "unknown")

    def get_progress(self, id: str) -> Progress:
        return self.progress.get(id, "started")

    def stop(self, id: str) -> None:
        self.stops.add(id)


class InlineAttempt(BaseAttempt):
    """Trains in this process. `should_stop` is asked before every step. `events` happen before the training."""

    should_stop: Callable[[], bool] = bool
    events: tuple[Event, ...] = ()

    def run_job(self, job: Mapping[str, Any], *, on_change: Callable[[JobRecord], object]) -> dict[str, Any]:
        for event in (*self.events, Launched(len(self.tracker.record.attempts))):
            self.tracker.apply(event)
            on_change(self.tracker.record)
        with tempfile.TemporaryDirectory() as folder:
            (path := Path(folder) / "job.yaml").write_text(json.dumps(job, ensure_ascii=False), encoding="utf-8")
            storage = open_run_storage(loaded := load(path))
            context = LocalContext(storage.folder, scratch=Path(folder), stop=self.should_stop, run_storage=storage)
            try:
                with storage.syncing_up(context.retry):
                    result = train(loaded, context)
            except LmrayError as error:
                return {"status": "failed", "run": "", "error": str(error)}
        if result.status == "stopped":
            raise KeyboardInterrupt
        return result.to_json()


class InlineQueue(FakeQueue):
    """Runs submissions in this process, one at a time: in `run_pending`, or with `background` in a thread. `programs`
    has, by module, the record's class, the attempt's class and the program's function."""

    def __init__(self, *, background: bool = False):
        super().__init__()
        self.programs: dict[str, tuple[Any, Any, Callable[[Any], None]]] = {
            PROGRAM: (FineTuningRecord, InlineAttempt, lambda attempt: fine_tune(attempt, validate=validate))
        }
        self.before_step: Callable[[], object] = bool
        self._background, self._lock = background, threading.Lock()

    def submit(self, submission: Submission) -> None:
        super().submit(submission)
        if self._background:
            threading.Thread(target=self.run_pending, daemon=True).start()

    def run_pending(self) -> None:
        with self._lock:
            for id in [id for id, state in self.states.copy().items() if state == "active"]:
                try:
                    with suppress(KeyboardInterrupt):
                        self._run(self.submissions[id])
                finally:
                    self.states[id] = "stopped" if id in self.stops else "ended"

    def _run(self, submission: Submission) -> None:
        def should_stop() -> bool:
            self.before_step()
            return submission.id in self.stops

        _, module, *arguments = submission.arguments
        record_class, attempt_class, program = self.programs[module]
        attempt = attempt_class(record_class, arguments)
        attempt.should_stop = should_stop
        with attempt.lock():
            if attempt.should_run:
                program(attempt)


class SubprocessQueue(FakeQueue):
    """Starts each submission at once as a process group, as Ray does. `close` kills them."""

    def __init__(self) -> None:
        super().__init__()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._lock = threading.Lock()

    def submit(self, submission: Submission) -> None:
        variables = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        variables["PYTHONPATH"] = os.pathsep.join(sys.path)
        with self._lock:
            if submission.id not in self.processes:
                command = (sys.executable, *submission.arguments)
                self.processes[submission.id] = subprocess.Popen(command, env=variables, start_new_session=True)
                super().submit(submission)

    def get_state(self, id: str) -> SubmissionState:
        if id not in self.processes:
            return "unknown"
        return "active" if self.processes[id].poll() is None else "stopped" if id in self.stops else "ended"

    def stop(self, id: str) -> None:
        if id not in self.stops:
            super().stop(id)
            self.send_signal(id, signal.SIGTERM)

    def send_signal(self, id: str, number: int) -> None:
        if self.processes[id].poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.processes[id].pid, number)

    def close(self) -> None:
        for id, process in self.processes.items():
            self.send_signal(id, signal.SIGKILL)
            process.wait()
