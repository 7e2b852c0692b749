"""The child's side of supervision; `lmray.launcher.supervisor` is the parent's.

The child receives a function through a pipe and calls it. Through the same pipe it sends back log records, the job's
events and, last, the outcome. This module imports nothing heavy, so that the child handles signals from the start.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import os
import pickle
import signal
import threading
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from multiprocessing.connection import Connection
from pathlib import Path
from types import FrameType
from typing import ClassVar

from lmray.common.logs import ROOT, get_logger
from lmray.common.redaction import redact
from lmray.errors import LmrayError
from lmray.launcher.failures import is_retryable
from lmray.launcher.state import Event, Started
from lmray.launcher.supervisor import EXIT_RETRY, ChildOutcome, LogLine, RetryableError
from lmray.launcher.tracker import format_message, observing_messages, reporting_to

logger = get_logger(__name__)
_PR_SET_PDEATHSIG = 1  # from Linux's prctl.h


class SupervisedProcess:
    """State of a supervised process, which dies with its parent. Create it in the main thread, right after startup."""

    current: ClassVar[SupervisedProcess | None] = None
    """The one instance of this process; None if the process has no supervisor."""

    def __init__(self, connection: Connection, *, parent: int, attempt: int, scratch: Path, forwards_logs: bool):
        self.attempt = attempt
        self.scratch = scratch
        self._connection = connection
        self._lock = threading.Lock()
        self.stop_requested = False
        self.saves_on_stop = False
        """True once there is progress to save: a signal then sets `stop_requested` instead of interrupting."""
        self.has_archived = False
        """Whether an earlier driver of this job has archived the earlier run, to restart or to retrain."""
        self.is_resumed = False
        """Whether `lmray jobs resume` has submitted this job."""
        self.had_gpus = False
        """Whether the job's record says that it needs GPUs, as after an earlier driver has resolved `auto`."""
        self.failures: dict[str, int] = {}
        """The failures of the job's runs and trials, those under earlier drivers included; see `JobRecord.failures`."""

        _die_with_parent(parent)
        self._install_signal_handlers()
        gc.disable()  # until `finish_imports`: collection takes a quarter of the import time and finds nothing
        SupervisedProcess.current = self

        if forwards_logs:
            root = logging.getLogger(ROOT)
            root.handlers = [_ForwardingHandler()]
            root.propagate = False

    @classmethod
    def get(cls) -> SupervisedProcess:
        """The instance of this process, which must be supervised."""
        assert cls.current is not None
        return cls.current

    @classmethod
    def is_restarted(cls) -> bool:
        """Whether this process is a restart of an earlier driver of the job."""
        return cls.current is not None and cls.current.attempt > 0

    def finish_imports(self) -> None:
        """Re-enables garbage collection after the heavy imports. Later collections skip the objects that exist now."""
        gc.freeze()
        gc.enable()

    def _install_signal_handlers(self) -> None:
        # An ignored SIGINT, as in a shell's background job, stays ignored.
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
            signal.signal(signal.SIGINT, self._request_stop)
        signal.signal(signal.SIGTERM, self._request_stop)

    def _request_stop(self, number: int, frame: FrameType | None) -> None:
        """Handles SIGINT and SIGTERM: sets `stop_requested`, and interrupts the work if it has nothing to save."""
        # Only the first signal counts: a terminal sends it to both processes, and the parent forwards it too.
        if self.stop_requested:
            return
        self.stop_requested = True
        if not self.saves_on_stop:
            raise KeyboardInterrupt

    def finish(self, outcome: ChildOutcome) -> None:
        """Sends the outcome and ignores later signals."""
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)
        self.send(outcome)

    def send(self, message: Event | LogLine | RetryableError | ChildOutcome) -> None:
        """Sends `message` to the parent; thread-safe."""
        with self._lock:
            self._connection.send(message)

    def copy_message(self, line: logging.LogRecord) -> bool:
        """Sends the parent a message that this process prints, for the job's stored log."""
        with suppress(OSError):
            self.send(LogLine(format_message(line), is_printed=True))
        return True

    @contextmanager
    def restart_on_error(self, started: Started) -> Iterator[None]:
        """Has the supervisor restart this process if it dies in the block, or the block raises a retryable error."""
        self._install_signal_handlers()  # a library may have replaced them
        self.send(started)  # tells the supervisor how many restarts the job allows
        try:
            yield
        except Exception as error:
            has_restarts_left = self.attempt < started.max_failures
            if not is_retryable(error) or self.stop_requested or not has_restarts_left:
                raise

            text = str(error) if isinstance(error, LmrayError) else f"{type(error).__name__}: {error}"
            # An error of lmray's own says where it arose. Any other needs its traceback, as on a worker of Ray's.
            details = "" if isinstance(error, LmrayError) else redact("".join(traceback.format_exception(error)))
            logger.warning(f"{text}\n{details}restarting from the last checkpoint")
            self.send(RetryableError(text))
            raise SystemExit(EXIT_RETRY) from None


def _die_with_parent(parent_pid: int) -> None:
    """Has the kernel kill this process when its parent exits, so that no driver goes on without a supervisor."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:  # the parent exited before that call, so no signal will come
        os._exit(EXIT_RETRY)


def main(link: Connection, parent: str, attempt: str, scratch: str, is_driver: str, forwards_logs: str) -> None:
    """Entry point of the child: receives a call through `link`, makes it, and sends back its outcome. The other
    arguments are strings because they come from the command line."""
    os.set_inheritable(link.fileno(), False)  # a program that the job starts must not keep the pipe open
    child = SupervisedProcess(
        link,
        parent=int(parent),
        attempt=int(attempt),
        scratch=Path(scratch),
        forwards_logs=forwards_logs == "True",
    )

    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # a submission's supervisor has it blocked
        # Unpickling imports the modules of the function and its arguments.
        function, arguments, child.has_archived, child.is_resumed, child.had_gpus, child.failures = link.recv()
        child.finish_imports()
        with ExitStack() as stack:
            if is_driver == "True":
                stack.enter_context(reporting_to(child.send))
                if forwards_logs != "True":
                    stack.enter_context(observing_messages(child.copy_message))
            outcome = ChildOutcome(function(*arguments))
    except KeyboardInterrupt:
        outcome = ChildOutcome(error=KeyboardInterrupt())
    except Exception as error:
        outcome = ChildOutcome(error=_make_picklable(error))

    child.finish(outcome)


def _make_picklable(error: Exception) -> Exception:
    """`error` in a form that survives pickling, with its traceback as a note."""
    error.add_note("".join(traceback.format_tb(error.__traceback__)))
    try:
        pickle.dumps(copy(error))  # copying reconstructs it, as unpickling does
    except Exception:
        return RuntimeError(f"{type(error).__name__}: {error}")
    return error


@contextmanager
def pause_gc() -> Iterator[None]:
    """Turns garbage collection off within the block, for heavy imports. Later collections skip the objects that exist
    at its end."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()


class _ForwardingHandler(logging.Handler):
    """Sends each log record to the supervisor, which logs it with its own handlers."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            SupervisedProcess.get().send(LogLine(self.format(record), record.levelno, record.name))
        except Exception:
            self.handleError(record)
