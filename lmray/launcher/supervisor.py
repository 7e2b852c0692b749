"""The supervisor: starts a job's driver, forwards signals to it, and restarts it if it dies.

The driver is the child process that runs the job; `lmray.launcher.supervised` is its side of the pipe between the two.
This module imports neither torch nor Ray, because every job that waits in the queue has a supervisor on the head node.
See lmray/launcher/README.md.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from lmray.common.libraries import DEFAULT_VARIABLES
from lmray.common.logs import get_logger
from lmray.errors import LmrayError, RemoteError
from lmray.launcher.preemption import Notice, NoticeInbox, describe_claimant
from lmray.launcher.signals import collect_signals
from lmray.launcher.state import Exited, JobRecord, Launched, Preempted, Started, StopRequested
from lmray.launcher.stop_deadline import WAIT_PER_SAVE
from lmray.launcher.tracker import JobTracker
from lmray.scheduling.queue import parse_request
from lmray.train.guards.watchdog import make_hang_error

BOOTSTRAP_CODE = (
    "import sys; from multiprocessing.connection import Connection; link = Connection(int(sys.argv[1])); "
    "sys.path[:] = link.recv(); from lmray.launcher.supervised import main; main(link, *sys.argv[2:])"
)
"""The child's program. It takes over the parent's `sys.path` first, so that it imports the same modules."""
EXIT_RETRY = 75
"""Exit status that asks for a restart: `EX_TEMPFAIL`, which the hang watchdog uses too."""
POLL_S = 0.2
STOPPING_MESSAGE = "stopping: saving the last finished step; interrupt again to exit immediately"
OOM_KILL_HINT = "the kernel kills a process that runs out of memory; `lmray check` estimates the job's memory"


@dataclass(frozen=True)
class Call:
    """A function to call in a new process, which does not run `__main__` again.

    The function and its arguments are pickled.
    """

    function: Callable[..., Any]
    arguments: tuple[Any, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    """Environment variables, in addition to those of this process."""
    output: int | None = None
    """The file descriptor for the child's stdout and stderr; by default they are this process's."""
    forwards_logs: bool = True
    """Whether the child's log records go to this process's handlers. If not, the child prints them itself, in order
    with its progress display."""
    is_signaled_directly: bool = False
    """Whether whoever signals this process also signals the child, as Ray does. The supervisor then repeats the signal
    only once the child has sent `Started`: until then, a second signal could kill the child while it saves."""


@dataclass(frozen=True)
class LogLine:
    """A child's log record, for the parent's logger."""

    text: str
    level: int = logging.INFO
    logger_name: str = __name__
    is_printed: bool = False
    """Whether the child has already printed the line, so that the parent only adds it to the job's stored log."""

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
    """The exit status, or minus the number of the signal that ended the child, as in `subprocess`."""
    started: Started | None = None
    """The child's message that it has begun resumable work; None if it did not get that far."""
    error_text: str = ""
    """The error after which the child asked for a restart."""
    outcome: ChildOutcome | None = None
    num_signals: int = 0
    """Signals that the supervisor received: the first asks the child to stop, the second kills it."""

    @property
    def died(self) -> bool:
        """Whether the child exited without an outcome, or asked for a restart."""
        return self.outcome is None or self.code == EXIT_RETRY

    @property
    def cause(self) -> str:
        """What ended the child, such as `SIGKILL` or `status 1`."""
        if self.code < 0:
            return signal.Signals(-self.code).name
        return f"status {self.code}"

    def describe_death(self) -> str:
        """Why the child died, in the words of the job's record (`DriverAttempt.cause`); empty if it did not die."""
        if self.error_text:
            return f"raised {self.error_text.splitlines()[0]}"
        if self.code == EXIT_RETRY and self.started is not None:  # with no error sent, this is the hang watchdog's exit
            return "hung"
        if self.died:
            return f"ended by {self.cause}"
        return ""

    def make_error(self) -> LmrayError:
        """The error to raise for a child that died."""
        was_killed = self.code == -signal.SIGKILL
        started = self.started
        if started is None:
            found = f"ended by {self.cause} before the work began"
            return RemoteError("the job's process", found, hint=OOM_KILL_HINT if was_killed else None)

        if self.code > 0:  # the hang watchdog exits with a status, and leaves stack dumps in the run folder
            hang_error = make_hang_error(started.name, Path(started.folder))
            if hang_error is not None:
                return hang_error

        found = f"its process ended by {self.cause}, {started.max_failures + 1} time(s)"
        hint = "the same command resumes from the last checkpoint; `resources.max_failures` allows more restarts"
        if was_killed:
            hint = f"{OOM_KILL_HINT}; {hint}"
        return RemoteError(f"run {started.name}", found, hint=hint)


def supervise(
    call: Call,
    tracker: JobTracker | None = None,
    *,
    log: Callable[[LogLine], None] = LogLine.log,
    on_start: Callable[[subprocess.Popen[bytes]], None] = lambda child: None,
    has_queue: bool = False,
) -> ExitInfo:
    """Runs `call` in a child process, and restarts it for as long as the job's record allows (`JobRecord.may_launch`).

    The first SIGINT or SIGTERM asks the child to stop, and the second signal kills it.

    Args:
        call: The function that the child runs.
        tracker: Keeps a job's record. If given, the child is the driver of that job, and reports events to the tracker.
        log: Receives the child's log lines and the supervisor's own messages.
        on_start: Is called with each new child process.
        has_queue: Lets a preemptible job be preempted. This function then returns, and its caller waits for a new turn
            in the queue.

    Returns:
        How the last child exited.
    """
    is_driver = tracker is not None
    tracker = tracker or JobTracker()  # any other child needs a record too, which counts its attempts
    exit_info = ExitInfo()

    with collect_signals() as signals:
        while True:
            if signals:  # a signal that came while no child ran must prevent the next launch too
                exit_info.num_signals = len(signals)
                tracker.apply(StopRequested())
            if not tracker.record.may_launch:
                return exit_info

            # The code is 0 before the first attempt. A child that exits with EXIT_RETRY has logged the reason itself.
            if exit_info.code not in (0, EXIT_RETRY):
                text = f"the run's process ended by {exit_info.cause}; restarting from the last checkpoint"
                log(LogLine(text, logging.WARNING))

            attempt = len(tracker.record.attempts)
            tracker.apply(Launched(attempt))
            connection, child_end = Pipe()
            # The scratch folder is the parent's, so that it is removed even if the child is killed.
            with connection, tempfile.TemporaryDirectory(prefix="lmray-", ignore_cleanup_errors=True) as scratch:
                inbox = _make_inbox(tracker.record, Path(scratch)) if has_queue else None
                if inbox is not None:
                    call = replace(call, environment={**call.environment, **inbox.to_variables()})
                with child_end:  # closes the parent's copy, or the pipe would stay open after the child's exit
                    child = _spawn(call, child_end, attempt=attempt, scratch=scratch, is_driver=is_driver)
                on_start(child)
                _send_call(connection, call, tracker.record)

                has_missed_signal = bool(signals)  # it may have come before there was a child to receive it
                forwards_first = has_missed_signal or not call.is_signaled_directly
                monitor = _Monitor(connection, tracker, log, inbox)
                exit_info = monitor.wait(child, signals, forwards_first=forwards_first)
            tracker.apply(Exited(attempt, exit_info.describe_death()))
            if tracker.record.preempted_by and not signals:
                return exit_info


def _make_inbox(record: JobRecord, scratch: Path) -> NoticeInbox | None:
    request = parse_request(record.resources)
    if request is None or not request.is_preemptible:
        return None
    was_preempted = any(attempt.preempted_by for attempt in record.attempts)
    return NoticeInbox(scratch / "notice.json", request.priority, was_preempted)


def _spawn(call: Call, link: Connection, *, attempt: int, scratch: str, is_driver: bool) -> subprocess.Popen[bytes]:
    """Starts the child, which inherits `link`, its end of the pipe, and waits there for the call."""
    main_arguments = (link.fileno(), os.getpid(), attempt, scratch, is_driver, call.forwards_logs)  # `supervised.main`
    command = [sys.executable, "-c", BOOTSTRAP_CODE, *map(str, main_arguments)]
    variables = {**DEFAULT_VARIABLES, **os.environ, **call.environment}
    return subprocess.Popen(command, env=variables, pass_fds=[link.fileno()], stdout=call.output, stderr=call.output)


def _needs_gpus(record: JobRecord) -> bool:
    request = parse_request(record.resources)
    return request is not None and request.gpus > 0 and not request.is_gpu_optional


def _send_call(connection: Connection, call: Call, record: JobRecord) -> None:
    """Sends a new child the two messages that it waits for: the import path, then the function with its arguments."""
    with suppress(OSError):  # the child has already exited, which the monitor finds out
        connection.send(sys.path)
        history = (record.has_archived, bool(record.resumes), _needs_gpus(record), dict(record.failures))
        connection.send((call.function, call.arguments, *history))


class _Monitor:
    """Follows one child until it exits: handles its messages, and forwards signals to it."""

    def __init__(
        self,
        connection: Connection,
        tracker: JobTracker,
        log: Callable[[LogLine], None],
        inbox: NoticeInbox | None = None,
    ):
        self._connection = connection
        self._tracker = tracker
        self._log = log
        self._inbox = inbox
        self._notice: Notice | None = None
        self._noticed_s = 0.0
        self._exit_info = ExitInfo()

    def wait(self, child: subprocess.Popen[bytes], signals: list[int], *, forwards_first: bool) -> ExitInfo:
        """Waits for the child to exit, and returns how it exited.

        Args:
            child: The process to wait for.
            signals: The stop signals that this process has received. The list grows during the wait.
            forwards_first: False if the child gets the first signal directly from its sender.
        """
        num_handled = 0
        idle = threading.Event()  # never set: waiting for it is a sleep
        while True:
            code = child.poll()
            if code is not None:
                break
            if len(signals) > num_handled:
                num_handled = len(signals)
                self._stop_child(child, num_handled, forwards_first=forwards_first)
            self._follow_notice(child)
            if not self._receive(POLL_S):
                idle.wait(POLL_S / 10)  # the child has closed the pipe and is about to exit

        self._drain()  # its last messages, such as the outcome, may still be in the pipe
        self._exit_info.code = code
        self._exit_info.num_signals = len(signals)
        return self._exit_info

    def _stop_child(self, child: subprocess.Popen[bytes], num_signals: int, *, forwards_first: bool) -> None:
        """Asks the child to stop after the first signal, and kills it after any further signal."""
        self._drain()  # a `Started` that is still in the pipe changes what happens below
        self._tracker.apply(StopRequested())
        if num_signals > 1:
            child.send_signal(signal.SIGKILL)
            return

        started = self._exit_info.started
        if started is not None and started.saves_on_stop:
            self._log(LogLine(STOPPING_MESSAGE))
        if forwards_first or started is not None:  # after `Started`, the child ignores a repeated signal
            child.send_signal(signal.SIGTERM)

    def _follow_notice(self, child: subprocess.Popen[bytes]) -> None:
        """Asks the child to stop when an endpoint or a job needs its resources, and kills it at the deadline."""
        if self._inbox is None:
            return
        if self._notice is not None:
            # Each step of a pipeline may get a notice of its own.
            latest = self._inbox.read()
            if latest is not None and latest.deadline_s > self._notice.deadline_s:
                self._notice = latest
            if time.time() >= self._compute_deadline_s(self._notice):
                self._log(
                    LogLine("the job did not save in time, and resumes from its last checkpoint", logging.WARNING)
                )
                child.send_signal(signal.SIGKILL)
                self._inbox = None
            return

        self._notice = self._inbox.read()
        if self._notice is None:
            return
        self._noticed_s = time.time()
        self._drain()  # the job's result may be in the pipe
        self._tracker.apply(Preempted(self._notice.endpoint))
        if not self._tracker.record.preempted_by:  # the job has ended or is stopping anyway
            self._inbox = None
            return
        claimant = describe_claimant(self._notice.endpoint)
        self._log(LogLine(f"{claimant} needs this job's resources; this job will resume later"))
        child.send_signal(signal.SIGTERM)

    def _compute_deadline_s(self, notice: Notice) -> float:
        """A notice allows for the workers of one lease, but all workers of the job save. These may include other steps
        of a pipeline, with larger checkpoints."""
        return max(notice.deadline_s, self._noticed_s + WAIT_PER_SAVE * self._tracker.record.save_cost_s)

    def _drain(self) -> None:
        """Handles all messages that are in the pipe now."""
        while self._receive(0):
            pass

    def _receive(self, wait_s: float) -> bool:
        """Handles the child's next message, waiting up to `wait_s` for it. Returns False if the pipe is closed, or if
        it is empty and `wait_s` is 0."""
        try:
            if not self._connection.poll(wait_s):
                return wait_s > 0
            message = self._connection.recv()
        except (EOFError, OSError):
            return False

        if isinstance(message, LogLine) and message.is_printed:
            self._tracker.log.add(message.text)
        elif isinstance(message, LogLine):
            self._log(message)
        elif isinstance(message, ChildOutcome):
            self._exit_info.outcome = message
        elif isinstance(message, RetryableError):
            self._exit_info.error_text = message.text
        else:
            self._tracker.apply(message)  # all other messages are events of the job's record
            if isinstance(message, Started):
                self._exit_info.started = message
        return True
