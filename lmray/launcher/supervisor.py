"""The supervisor: starts a job's driver, forwards signals to it, and restarts it if it dies. Imports nothing heavy."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from lmray.errors import LmrayError, RemoteError
from lmray.launcher.signals import collect_signals
from lmray.launcher.state import Exited, Launched, Started, StopRequested
from lmray.launcher.tracker import JobTracker
from lmray.libraries import DEFAULT_VARIABLES
from lmray.logs import get_logger
from lmray.train.watchdog import make_hang_error

BOOTSTRAP_CODE = (
    "import sys; from multiprocessing.connection import Connection; link = Connection(int(sys.argv[1])); "
    "sys.path[:] = link.recv(); from lmray.launcher.supervised import main; main(link, *sys.argv[2:])"
)
EXIT_RETRY = 75
"""Exit status that asks for a restart: `EX_TEMPFAIL`, which the hang watchdog uses too."""
POLL_S = 0.2
STOPPING_MESSAGE = "stopping: saving the last finished step; interrupt again to exit immediately"
OOM_KILL_HINT = "the kernel kills a process that runs out of memory; `lmray check` estimates the job's memory"


@dataclass(frozen=True)
class Call:
    """A function to call in a new process, which does not run `__main__` again. It and its arguments are pickled."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    """Extra variables."""
    output: int | None = None
    """The file descriptor for its stdout and stderr; by default they are this process's."""
    forwards_logs: bool = True
    """Its log records go to this process's handlers. Otherwise it prints them itself, in order with its progress."""
    is_signaled_directly: bool = False
    """The sender of a signal also signals the child, as Ray does, and a second one would kill it while it saves."""


@dataclass(frozen=True)
class LogLine:
    """A child's log record, for the parent's logger."""

    text: str
    level: int = logging.INFO
    logger_name: str = __name__

    def log(self) -> None:
        get_logger(self.logger_name).log(self.level, self.text.rstrip("\n"))


@dataclass(frozen=True)
class ChildOutcome:
    """A child's return value or exception."""

    value: Any = None
    error: BaseException | None = None


@dataclass(frozen=True)
class RetryableError:
    """A child's last message before it exits with EXIT_RETRY."""

    text: str


@dataclass
class ExitInfo:
    """A child's exit status and messages."""

    code: int = 0
    started: Started | None = None
    error_text: str = ""
    """The error after which it asked for a restart."""
    outcome: ChildOutcome | None = None
    num_signals: int = 0
    """Signals that the supervisor received: the first asks the child to stop, the second kills it."""

    @property
    def died(self) -> bool:
        """It exited without an outcome, or asked for a restart."""
        return self.outcome is None or self.code == EXIT_RETRY

    @property
    def cause(self) -> str:
        return signal.Signals(-self.code).name if self.code < 0 else f"status {self.code}"

    def describe_death(self) -> str:
        """For `DriverAttempt.cause`."""
        if self.error_text:
            return f"raised {self.error_text.splitlines()[0]}"
        if self.code == EXIT_RETRY and self.started is not None:
            return "hung"
        return f"ended by {self.cause}" if self.died else ""

    def make_error(self) -> LmrayError:
        """The error to raise for a child that died."""
        started = self.started
        hint = f"{OOM_KILL_HINT}; " if self.code == -signal.SIGKILL else ""
        if started is None:
            found = f"ended by {self.cause} before the work began"
            return RemoteError("the job's process", found, hint=hint[:-2] or None)
        if self.code > 0 and (hang := make_hang_error(started.name, Path(started.folder))) is not None:
            return hang
        hint += "the same command resumes from the last checkpoint; `resources.max_failures` allows more restarts"
        found = f"its process ended by {self.cause}, {started.max_failures + 1} time(s)"
        return RemoteError(f"run {started.name}", found, hint=hint)


def supervise(
    call: Call,
    tracker: JobTracker | None = None,
    *,
    log: Callable[[LogLine], None] = LogLine.log,
    on_start: Callable[[subprocess.Popen[bytes]], None] = lambda child: None,
) -> ExitInfo:
    """Makes `call` in a child, and again for as long as the job's record asks for a driver. The first SIGINT or SIGTERM
    asks the child to stop, the second kills it. With a `tracker`, the child is the driver of that job, and reports to
    it. Returns the exit of the last child."""
    is_driver = tracker is not None
    tracker = tracker or JobTracker()
    exit_info = ExitInfo()
    with collect_signals() as signals:
        while True:
            if signals:
                exit_info.num_signals = len(signals)
                tracker.apply(StopRequested())
            if not tracker.record.may_launch:
                return exit_info
            if exit_info.code not in (0, EXIT_RETRY):  # else it has logged the reason
                text = f"the run's process ended by {exit_info.cause}; restarting from the last checkpoint"
                log(LogLine(text, logging.WARNING))
            attempt = len(tracker.record.attempts)
            tracker.apply(Launched(attempt))
            connection, child_end = Pipe()
            with connection, tempfile.TemporaryDirectory(prefix="lmray-", ignore_cleanup_errors=True) as scratch:
                with child_end:
                    child = _spawn(call, child_end, os.getpid(), attempt, scratch, is_driver, call.forwards_logs)
                on_start(child)
                with suppress(OSError):  # it has already exited
                    connection.send(sys.path)
                    connection.send((call.function, call.arguments))
                has_missed_signal = bool(signals)
                monitor = _Monitor(connection, tracker, log)
                exit_info = monitor.wait(
                    child, signals, forwards_first=has_missed_signal or not call.is_signaled_directly
                )
            tracker.apply(Exited(attempt, exit_info.describe_death()))


def _spawn(call: Call, link: Connection, *argv: object) -> subprocess.Popen[bytes]:
    """`argv`: the arguments of `supervised.main`."""
    command = [sys.executable, "-c", BOOTSTRAP_CODE, *map(str, (link.fileno(), *argv))]
    variables = {**DEFAULT_VARIABLES, **os.environ, **call.environment}
    return subprocess.Popen(command, env=variables, pass_fds=[link.fileno()], stdout=call.output, stderr=call.output)


class _Monitor:
    """Follows one child."""

    def __init__(self, connection: Connection, tracker: JobTracker, log: Callable[[LogLine], None]):
        self._connection = connection
        self._tracker = tracker
        self._log = log
        self._exit_info = ExitInfo()

    def wait(self, child: subprocess.Popen[bytes], signals: list[int], *, forwards_first: bool) -> ExitInfo:
        """Receives the child's messages and forwards signals until it exits."""
        exit_info = self._exit_info
        num_forwarded = 0
        idle = threading.Event()
        while (code := child.poll()) is None:
            if len(signals) > num_forwarded:
                num_forwarded = len(signals)
                self._drain()
                self._tracker.apply(StopRequested())
                if num_forwarded == 1 and exit_info.started is not None and exit_info.started.saves_on_stop:
                    self._log(LogLine(STOPPING_MESSAGE))
                if num_forwarded > 1:
                    child.send_signal(signal.SIGKILL)
                elif forwards_first or exit_info.started is not None:  # after `Started`, it ignores a repetition
                    child.send_signal(signal.SIGTERM)
            if not self._receive(POLL_S):
                idle.wait(POLL_S / 10)  # it is about to exit
        self._drain()
        exit_info.code = code
        exit_info.num_signals = len(signals)
        return exit_info

    def _drain(self) -> None:
        while self._receive(0):
            pass

    def _receive(self, wait_s: float) -> bool:
        """Handles the child's next message; False if there are no more."""
        try:
            if not self._connection.poll(wait_s):
                return wait_s > 0
            message = self._connection.recv()
        except (EOFError, OSError):
            return False
        if isinstance(message, LogLine):
            self._log(message)
        elif isinstance(message, ChildOutcome):
            self._exit_info.outcome = message
        elif isinstance(message, RetryableError):
            self._exit_info.error_text = message.text
        else:
            self._tracker.apply(message)
        if isinstance(message, Started):
            self._exit_info.started = message
        return True
