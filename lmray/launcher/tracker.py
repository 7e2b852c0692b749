"""Keeps the record of a job up to date with the job's events.

Background threads write the record, the job's files and its log, so that an outage of the store does not hold up the
job.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import TYPE_CHECKING

from lmray.common.logs import ROOT, get_logger
from lmray.common.redaction import redact, redact_urls
from lmray.errors import LmrayError, encode_error
from lmray.launcher.failures import describe_failure
from lmray.launcher.job_files import save_job_files, save_log
from lmray.launcher.job_log import JobLog, find_log_file, read_log_file
from lmray.launcher.records import HEARTBEAT_S, make_record, open_record_store, save_record
from lmray.launcher.state import (
    Described,
    Ended,
    Event,
    Exited,
    JobFiles,
    JobFileSaved,
    JobRecord,
    Origin,
    Resolved,
    Returned,
    StopRequested,
    Waiting,
    transition,
)
from lmray.store.metrics.polling import polling
from lmray.store.metrics.progress_state import PROGRESS_LISTENER, ProgressState
from lmray.store.storage.retry import StoreUnavailableError

if TYPE_CHECKING:
    from lmray.job import Job
    from lmray.scheduling.queue import ResourceRequest
    from lmray.store.storage.store import Store

POLL_S = 0.25
RETRY_S = 2.0
STORE_INTERVAL_S = 10.0
"""The interval at which the log and the progress are stored. Any other change of the record is written at once."""
FINAL_WRITE_S = 30.0
"""How long a job that has ended waits for a bucket to take its last record."""
FAILURES_BEFORE_WARNING = 6
logger = get_logger(__name__)
Reporter = Callable[[Event], None]
_REPORTER = ContextVar[Reporter | None]("lmray_job_reporter", default=None)


class JobTracker:
    """Keeps the record of one job. Thread-safe.

    Within the tracker's `with` block, the record is written to the store that the event `Described` names. The end of
    the block ends the job.

    Args:
        submission_id: The id of the job's Ray submission, if the job was submitted.
        retries: How often a driver that dies is restarted.
        origin: What started the job. The default is `managed` for a submission, and otherwise `local`.
    """

    def __init__(self, submission_id: str | None = None, *, retries: int = 0, origin: Origin = ""):
        self._is_submitted = submission_id is not None
        if not origin:
            origin = "managed" if self._is_submitted else "local"
        record = make_record(submission_id or f"run-{secrets.token_hex(4)}", retries=retries)
        self.record = replace(record, origin=origin)
        self.log_file = find_log_file(submission_id) if submission_id else None
        """Ray's log of the submission, which has all output."""
        self.log = JobLog()
        """The log of a job that has no `log_file`."""
        self.job_files: JobFiles | None = None
        self._storage = ""
        self._logs_progress = False
        self._lock = threading.RLock()
        self._writers = ExitStack()
        self._files_writer = ExitStack()

    def apply(self, event: Event) -> None:
        event = _redact_event(event)
        with self._lock:
            self.record = transition(self.record, event, time.time())
            if isinstance(event, Described):
                self._storage = self._storage or event.storage
            elif isinstance(event, Resolved) and self.job_files is None:
                self.job_files = event.job_files
            elif isinstance(event, Resolved) and event.is_update and self.job_files is not None:
                self.job_files = self.job_files.update(event.job_files)
            elif isinstance(event, ProgressState) and self._logs_progress:
                self.log.add_progress(event)

    __call__ = apply

    def follow(
        self, write: Callable[[JobRecord], object], *, interval_s: float = HEARTBEAT_S
    ) -> AbstractContextManager[None]:
        """Calls `write` with the record when it changes within the block; see `_Writer`."""
        writer = _Writer(write, interval_s)
        return polling(lambda: writer.poll(self.record), interval_s=POLL_S, name="lmray-record", wait_s=FINAL_WRITE_S)

    def copy_to(self, write: Callable[[JobRecord], object], *, interval_s: float) -> None:
        """Calls `write` with the record when it changes, from now until the job has ended."""
        self._writers.enter_context(self.follow(write, interval_s=interval_s))

    def log_messages(self) -> None:
        """Adds this process's messages and the job's progress to the log, until the job has ended."""

        def add(line: logging.LogRecord) -> bool:
            if _REPORTER.get() in (None, self):  # otherwise the message is from a thread that runs another job
                self.log.add(format_message(line))
            return True

        self._logs_progress = True
        self._writers.enter_context(observing_messages(add))

    def read_log(self) -> str:
        """The log so far, without secrets."""
        text = self.log.read() if self.log_file is None else read_log_file(self.log_file)
        # The command prints its error or its result only after the job has ended.
        outcome = self.record.outcome or {}
        if "error" in outcome and outcome["error"] not in text:
            text += f"error: {outcome['error']}\n"
        elif outcome and "error" not in outcome and self.log_file is None:
            text += f"{outcome['status']}\n"
        return redact(text)

    def open_store(self) -> Store | None:
        """Opens the job's store. Returns None while the store is unknown, or a local job's store does not exist yet."""
        if not self._storage:
            return None
        return open_record_store(self._storage, creates_store=self._is_submitted)

    def __enter__(self) -> JobTracker:
        self.copy_to(self._save, interval_s=STORE_INTERVAL_S)
        # The files get their own thread, because large inputs must not hold up the record's heartbeat.
        files = _FilesWriter(self)
        self._files_writer.enter_context(
            polling(files.poll, interval_s=POLL_S, name="lmray-job-files", wait_s=FINAL_WRITE_S)
        )
        self._files_writer.callback(files.hurry)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is not None:
            report_error(error, self.apply)
        self._files_writer.close()  # first, so that whoever sees the job ended finds its whole log
        self.apply(Ended())
        self._writers.close()

    def _save(self, record: JobRecord) -> bool:
        return bool(self._storage) and save_record(record, self._storage, creates_store=self._is_submitted)


def _redact_event(event: Event) -> Event:
    """Returns `event` without credentials in the text that it adds to a record.

    The job's files keep their credentials, which are needed to resume the job.
    """
    match event:
        case Returned():
            return replace(event, outcome=redact_urls(event.outcome))
        case Exited():
            return replace(event, cause=redact_urls(event.cause))
        case Waiting():
            return replace(event, reason=redact_urls(event.reason))
    return event


class _FilesWriter:
    """Writes a job's files when they are new, and its log every STORE_INTERVAL_S. A write that fails is tried again."""

    def __init__(self, tracker: JobTracker):
        self._tracker = tracker
        self._saved_files: JobFiles | None = None
        self._saved_log = ""
        self._due = 0.0
        self._is_ending = False
        self._num_failures = 0

    def hurry(self) -> None:
        """Makes every later poll store changes to the log and the job files at once, because the job is ending."""
        self._is_ending = True

    def poll(self) -> None:
        has_new_files = self._tracker.job_files is not self._saved_files and not self._num_failures
        if not (has_new_files or self._is_ending or time.monotonic() >= self._due):
            return

        try:
            store = self._tracker.open_store()
            if store is None:
                return
            self._save_log(store)
            self._save_files(store)
        except Exception as error:  # a failed write never ends the job, which decides itself if it can go on
            self._num_failures += 1
            if self._num_failures == FAILURES_BEFORE_WARNING:
                logger.warning(f"the job's files and log cannot be stored, so it may not be resumable: {error}")
        else:
            self._num_failures = 0
        self._due = time.monotonic() + STORE_INTERVAL_S

    def _save_log(self, store: Store) -> None:
        text = self._tracker.read_log()
        if text != self._saved_log:
            save_log(store, self._tracker.record, text)
            self._saved_log = text

    def _save_files(self, store: Store) -> None:
        job_files = self._tracker.job_files
        if job_files is not None and job_files is not self._saved_files:
            save_job_files(store, self._tracker.record, job_files)
            self._saved_files = job_files
            self._tracker.apply(JobFileSaved())


def _drop_progress(record: JobRecord) -> JobRecord:
    """The record without the fields that change all the time while a job works."""
    return replace(record, progress=None, loss=None, save_cost_s=0.0, gpus=None, borrowed_gpus=0.0)


class _Writer:
    """Passes a job's record to `write` whenever a write is due.

    A change is written at once, but a change of progress alone only every `interval_s`. An unchanged record is written
    every HEARTBEAT_S. A write that raises, or returns False, is tried again.
    """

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
        return _drop_progress(record) != _drop_progress(written)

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
    """Yields the function that receives the events of a job that runs in the block. A driver's events go to its
    supervisor. If nobody keeps the job's record yet, they go to a new tracker."""
    if (reporter := _REPORTER.get()) is not None:
        yield reporter
        return
    with JobTracker() as tracker, reporting_to(tracker):
        tracker.log_messages()
        yield tracker


def get_reporter() -> Reporter:
    """Returns the function that receives the events of this thread's job. Any thread may call that function. If this
    thread runs no job, the events are dropped."""
    return _REPORTER.get() or (lambda event: None)


def has_reporter() -> bool:
    """Whether this thread runs a job that has a record."""
    return _REPORTER.get() is not None


def get_tracker() -> JobTracker | None:
    """Returns the tracker of this thread's job, or None if this process does not keep the job's record."""
    return reporter if isinstance(reporter := _REPORTER.get(), JobTracker) else None


def describe_job(kind: str, name: str, request: ResourceRequest, storage: str | None) -> Described:
    """Returns the event that gives a record the job's kind, name, owner, resources and store."""
    from lmray.config.places import store_place
    from lmray.store.audit.log import get_default_actor

    return Described(kind, name, get_default_actor(), request.to_metadata(), storage or store_place())


def report_job(job: Job, report: Reporter, *, is_update: bool = False) -> None:
    """Describes `job` in its record, and has the job's files stored beside the record.

    Args:
        job: The decoded job.
        report: Receives the job's events.
        is_update: Whether `job` is an endpoint's update, which replaces the job that the endpoint was started with.
    """
    from lmray.launcher.input_files import collect_job_files

    report(describe_job(job.kind, job.name, job.request_resources(), job.storage))
    try:
        job_files = collect_job_files(job)
    except (LmrayError, OSError, ValueError) as error:  # the job can run without stored files
        logger.warning(f"the job's files cannot be stored, so `lmray jobs resume` will not have them: {error}")
    else:
        report(Resolved(job_files, is_update))


@contextmanager
def observing_messages(observe: Callable[[logging.LogRecord], bool]) -> Iterator[None]:
    """Calls `observe` with each message that the `lmray` logger's first handler gets within the block.

    `observe` must return True, or the handler drops the message.
    """
    # `observe` is added as a filter. A further handler would count as the program's own handler, and would silence the
    # default handler.
    handlers = logging.getLogger(ROOT).handlers[:1]
    for handler in handlers:
        handler.addFilter(observe)
    try:
        yield
    finally:
        for handler in handlers:
            handler.removeFilter(observe)


def format_message(line: logging.LogRecord) -> str:
    """The message as the command line prints it."""
    prefix = "warning: " if line.levelno == logging.WARNING else ""
    return prefix + logging.Formatter().format(line)


def report_error(error: BaseException, report: Reporter) -> None:
    """Reports the exception that ends a job. SystemExit is not reported, because its reason is already known."""
    if isinstance(error, KeyboardInterrupt):
        report(StopRequested())
    elif isinstance(error, Exception):
        text = str(error) if isinstance(error, LmrayError) else f"{type(error).__name__}: {describe_failure(error)}"
        outcome: dict[str, object] = {"status": "failed", "run": "", "error": redact(text)}
        if isinstance(error, LmrayError):
            outcome["raised"] = _redact_texts(encode_error(error))  # from which a client raises the same class
        report(Returned(outcome))


def _redact_texts(tree: object) -> object:
    if isinstance(tree, dict):
        return {key: _redact_texts(value) for key, value in tree.items()}
    if isinstance(tree, list):
        return [_redact_texts(value) for value in tree]
    return redact(tree) if isinstance(tree, str) else tree
