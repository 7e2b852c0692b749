"""The process supervisor: forwards signals to a job's process and restarts it if it dies. Imports nothing heavy."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Protocol

from lmray.errors import LmrayError, RemoteError
from lmray.launcher.signals import collect_signals
from lmray.logs import get_logger
from lmray.train.watchdog import make_hang_error

EXIT_RETRY = 75
"""Exit status that asks for a restart: `EX_TEMPFAIL`, which the hang watchdog uses too."""
POLL_S = 0.2
STOPPING_MESSAGE = "stopping: saving the last finished step; interrupt again to exit immediately"
OOM_KILL_HINT = "the kernel kills a process that runs out of memory; `lmray check` estimates the job's memory"


class ChildProcess(Protocol):
    """The part of `subprocess.Popen` that the supervisor uses."""

    pid: int

    def poll(self) -> int | None: ...


@dataclass(frozen=True)
class Started:
    """Message from a child that has begun resumable work. Sending it again resets the failure count."""

    name: str
    folder: str
    max_failures: int
    saves_on_stop: bool = True
    """Stopping takes a while, because a checkpoint is saved first."""
    is_signaled_directly: bool = False
    """The sender of a signal also signals the child, as Ray does, so the first signal is not forwarded."""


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


@dataclass
class ExitInfo:
    """A child's exit status and messages."""

    code: int = 0
    started: Started | None = None
    made_progress: bool = False
    """It sent `Started` more than once."""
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

    def make_error(self) -> LmrayError:
        """The error to raise for a child that died."""
        started, hint = self.started, f"{OOM_KILL_HINT}; " if self.code == -signal.SIGKILL else ""
        if started is None:
            found = f"ended by {self.cause} before the work began"
            return RemoteError("the job's process", found, hint=hint[:-2] or None)
        if self.code > 0 and (hang := make_hang_error(started.name, Path(started.folder))) is not None:
            return hang
        hint += "the same command resumes from the last checkpoint; `resources.max_failures` allows more restarts"
        found = f"its process ended by {self.cause}, {started.max_failures + 1} time(s)"
        return RemoteError(f"run {started.name}", found, hint=hint)


def supervise(
    start: Callable[[int, Connection, Path], ChildProcess | None],
    *inputs: Any,
    log: Callable[[LogLine], None] = LogLine.log,
) -> ExitInfo | None:
    """Starts a child with `start(attempt, connection, scratch)`, sends it `inputs`, and restarts it while it dies after
    `Started`. The first SIGINT or SIGTERM asks it to stop, the second kills it. `start` may fork: in the forked child
    it returns None, and so does this function."""
    failures, pid = 0, os.getpid()
    with collect_signals() as signals:
        for attempt in count():
            scratch = Path(tempfile.mkdtemp(prefix="lmray-"))
            parent_end, child_end = Pipe()
            try:
                if (child := start(attempt, child_end, scratch)) is None:
                    return None
                child_end.close()
                with suppress(OSError):  # it has already exited
                    for value in inputs:
                        parent_end.send(value)
                exit_info = _monitor(child, parent_end, signals, log)
            finally:
                parent_end.close()
                if os.getpid() == pid:
                    shutil.rmtree(scratch, ignore_errors=True)
            failures = 1 if exit_info.made_progress else failures + 1
            if not exit_info.died or signals or exit_info.started is None or failures > exit_info.started.max_failures:
                return exit_info
            if exit_info.code != EXIT_RETRY:  # else it has logged the reason
                text = f"the run's process ended by {exit_info.cause}; restarting from the last checkpoint"
                log(LogLine(text, logging.WARNING))
    raise AssertionError("unreachable")


def _monitor(
    child: ChildProcess, connection: Connection, signals: list[int], log: Callable[[LogLine], None]
) -> ExitInfo:
    """Receives the child's messages and forwards signals until it exits."""
    exit_info, num_forwarded, idle = ExitInfo(), 0, threading.Event()
    while (code := child.poll()) is None:
        if len(signals) > num_forwarded:
            num_forwarded = len(signals)
            while _receive(connection, exit_info, 0, log):  # drain earlier messages
                pass
            if num_forwarded == 1 and exit_info.started is not None and exit_info.started.saves_on_stop:
                log(LogLine(STOPPING_MESSAGE))
            if num_forwarded > 1 or exit_info.started is None or not exit_info.started.is_signaled_directly:
                with suppress(ProcessLookupError):
                    os.kill(child.pid, signal.SIGTERM if num_forwarded == 1 else signal.SIGKILL)
        if not _receive(connection, exit_info, POLL_S, log):
            idle.wait(POLL_S / 10)  # it is about to exit
    while _receive(connection, exit_info, 0, log):
        pass
    exit_info.code, exit_info.num_signals = code, len(signals)
    return exit_info


def _receive(connection: Connection, exit_info: ExitInfo, wait_s: float, log: Callable[[LogLine], None]) -> bool:
    """Handles the child's next message; False if there are no more."""
    try:
        if not connection.poll(wait_s):
            return wait_s > 0
        message = connection.recv()
    except (EOFError, OSError):
        return False
    if isinstance(message, Started):
        exit_info.made_progress, exit_info.started = exit_info.started is not None, message
    elif isinstance(message, LogLine):
        log(message)
    else:
        exit_info.outcome = message
    return True
