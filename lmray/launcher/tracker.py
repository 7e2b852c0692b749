"""Keeps the record of a job: applies its events, and writes it from threads, so that no outage holds up the job."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from lmray.errors import LmrayError
from lmray.launcher.failures import describe_failure
from lmray.launcher.records import HEARTBEAT_S, make_record, save_record
from lmray.launcher.state import Described, Ended, Event, JobRecord, Returned, StopRequested, transition
from lmray.logs import get_logger
from lmray.metrics.polling import polling
from lmray.metrics.progress_state import PROGRESS_LISTENER
from lmray.storage.retry import StoreUnavailableError

POLL_S = 0.25
RETRY_S = 2.0
STORE_INTERVAL_S = 10.0
"""Interval at which mere progress is written to the store. Any other change is written at once."""
FINAL_WRITE_S = 30.0
"""How long a job that has ended waits for a bucket to take its last record."""
logger = get_logger(__name__)
Reporter = Callable[[Event], None]
_REPORTER = ContextVar[Reporter | None]("lmray_job_reporter", default=None)


class JobTracker:
    """The record of one job. Within its `with` block it is written to the store that `Described` names; the block's end
    ends the job. `submission_id`, `retries`: those of a Ray submission. Thread-safe."""

    def __init__(self, submission_id: str | None = None, *, retries: int = 0):
        self.record = make_record(submission_id or f"run-{secrets.token_hex(4)}", retries=retries)
        self._is_submitted = submission_id is not None
        self._storage = ""
        self._lock = threading.RLock()
        self._writers = ExitStack()

    def apply(self, event: Event) -> None:
        with self._lock:
            self.record = transition(self.record, event, time.time())
            if isinstance(event, Described):
                self._storage = self._storage or event.storage

    __call__ = apply

    def follow(
        self, write: Callable[[JobRecord], object], *, interval_s: float = HEARTBEAT_S
    ) -> AbstractContextManager[None]:
        """Calls `write` with the record when it changes within the block; see `_Writer`."""
        writer = _Writer(write, interval_s)
        return polling(lambda: writer.poll(self.record), interval_s=POLL_S, name="lmray-record", wait_s=FINAL_WRITE_S)

    def copy_to(self, write: Callable[[JobRecord], object], *, interval_s: float) -> None:
        """Like `follow`, until the job has ended."""
        self._writers.enter_context(self.follow(write, interval_s=interval_s))

    def __enter__(self) -> JobTracker:
        self.copy_to(self._save, interval_s=STORE_INTERVAL_S)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            report_error(error, self.apply)
        self.apply(Ended())
        self._writers.close()

    def _save(self, record: JobRecord) -> bool:
        return bool(self._storage) and save_record(record, self._storage, creates_store=self._is_submitted)


class _Writer:
    """Writes a changed record, mere progress only every `interval_s`, and any record every HEARTBEAT_S. A write that
    raises, or returns False, is tried again."""

    def __init__(self, write: Callable[[JobRecord], object], interval_s: float):
        self._write = write
        self._interval_s = interval_s
        self._written: JobRecord | None = None
        self._written_at = time.monotonic()
        self._retry_at = 0.0
        self._has_warned = False

    def poll(self, record: JobRecord) -> None:
        if not self._is_due(record):
            return
        deadline = time.monotonic() + FINAL_WRITE_S - 2 * RETRY_S
        is_last = record.has_ended and self._written is not None
        while (error := self._try_write(record)) is not None:
            if not (is_last and isinstance(error, StoreUnavailableError) and time.monotonic() < deadline):
                self._note_failure(error, is_last=is_last)
                return
            time.sleep(RETRY_S)

    def _is_due(self, record: JobRecord) -> bool:
        written = self._written
        age_s = time.monotonic() - self._written_at
        if time.monotonic() < self._retry_at and not record.has_ended:
            return False
        if written is None or age_s >= (HEARTBEAT_S if record == written else self._interval_s):
            return True
        return replace(record, progress=written.progress, loss=written.loss) != written

    def _try_write(self, record: JobRecord) -> Exception | None:
        try:
            if self._write(replace(record, updated_at=time.time())) is not False:
                self._written = record
                self._written_at = time.monotonic()
                self._has_warned = False
        except Exception as error:  # a full disk, an outage, a bad URL: the job itself decides whether it can go on
            return error
        return None

    def _note_failure(self, error: Exception, *, is_last: bool) -> None:
        self._retry_at = time.monotonic() + RETRY_S
        if not self._has_warned and (is_last or time.monotonic() - self._written_at >= 2 * HEARTBEAT_S):
            logger.warning(f"the job's record cannot be written, so `lmray jobs list` is out of date: {error}")
            self._has_warned = True


@contextmanager
def reporting_to(reporter: Reporter) -> Iterator[None]:
    """Makes `reporter` the receiver of this thread's job events within the block, its displayed progress included."""
    tokens = _REPORTER.set(reporter), PROGRESS_LISTENER.set(reporter)
    try:
        yield
    finally:
        _REPORTER.reset(tokens[0])
        PROGRESS_LISTENER.reset(tokens[1])


@contextmanager
def track_unless_supervised() -> Iterator[Reporter]:
    """The reporter of a job that runs in the block: to its supervisor if this is a driver, else to a new tracker."""
    if (reporter := _REPORTER.get()) is not None:
        yield reporter
        return
    with JobTracker() as tracker, reporting_to(tracker):
        yield tracker


def get_reporter() -> Reporter:
    """Takes the events of the job that this thread runs, from any thread; drops them if there is no such job."""
    return _REPORTER.get() or (lambda event: None)


def get_tracker() -> JobTracker | None:
    """The tracker of the job that this thread runs, if it is in this process."""
    return reporter if isinstance(reporter := _REPORTER.get(), JobTracker) else None


def describe_job(kind: str, name: str, request: Any, storage: str | None) -> Described:
    """The event that tells a record what its job is. `request` is the job's `ResourceRequest`."""
    from lmray.audit.log import get_default_actor
    from lmray.config.places import store_place

    return Described(kind, name, get_default_actor(), request.to_metadata(), storage or store_place())


def report_error(error: BaseException, report: Reporter) -> None:
    """Reports the exception that ends a job. An exit is none: its reason is known."""
    if isinstance(error, KeyboardInterrupt):
        report(StopRequested())
    elif isinstance(error, Exception):
        text = str(error) if isinstance(error, LmrayError) else f"{type(error).__name__}: {describe_failure(error)}"
        report(Returned({"status": "failed", "run": "", "error": text}))
