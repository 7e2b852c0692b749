"""The parent of a process that does a job's work: passes signals on, and starts another where it dies.

Brings in nothing heavy: a parent that does no more than this is there at once and takes little memory.
"""

from __future__ import annotations

import logging
import os
import shutil
import signal
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Protocol

from lmray.errors import LmrayError, RemoteError
from lmray.logs import get_logger
from lmray.train.watchdog import hang_error

AGAIN = 75
"""Exit status of a child that another may succeed: `EX_TEMPFAIL`, with which a worker that hangs ends, too."""
LOOK_S = 0.2
STOPPING = "stopping: the last finished step is saved; once more ends all at once"
RAN_OUT = "the kernel kills a process when memory runs out, and `lmray check` says how much the job takes"


class Process(Protocol):
    """As `subprocess.Popen` has it."""

    pid: int

    def poll(self) -> int | None:
        """Its exit status, below zero where a signal ended it; None while it runs."""
        ...


@dataclass(frozen=True)
class Began:
    """What a child says where it begins with work that another can go on with: its death does not end that. Said again
    where it gets on for good: what failed before does not count any more."""

    name: str
    folder: str
    max_failures: int
    saves: bool = True
    """Whether it takes a while to stop, for there is something to save first."""
    is_told: bool = False
    """Whether whoever stops this process tells the child, too, as Ray does: then the first signal is not passed on."""


@dataclass(frozen=True)
class Said:
    """A line for people, who read at the parent."""

    text: str
    level: int = logging.INFO
    logger_name: str = __name__

    def log(self) -> None:
        get_logger(self.logger_name).log(self.level, self.text.rstrip("\n"))


@dataclass(frozen=True)
class Outcome:
    """What a child's work gave, or raised."""

    value: Any = None
    error: BaseException | None = None


@dataclass
class Ending:
    """How a child ended, and what it had said."""

    code: int = 0
    began: Began | None = None
    gets_on: bool = False
    """Whether it said more than once that it began."""
    outcome: Outcome | None = None
    num_signals: int = 0
    """That this process was given meanwhile: one asks the child to stop, two end it."""

    @property
    def died(self) -> bool:
        """Whether another may go on: it ended without a word on how the work ended, or asked for another."""
        return self.outcome is None or self.code == AGAIN

    @property
    def by(self) -> str:
        """What ended it."""
        return signal.Signals(-self.code).name if self.code < 0 else f"status {self.code}"

    def error(self) -> LmrayError:
        """What to raise of a child that died."""
        began = self.began
        if began and self.code > 0 and (hung := hang_error(began.name, Path(began.folder))) is not None:
            return hung
        hint = f"{RAN_OUT}; " if self.code == -signal.SIGKILL else ""
        if self.began is None:
            return RemoteError("the job's process", f"ended by {self.by} before the work began", hint=hint[:-2] or None)
        hint += "the same command goes on from what is saved; `resources.max_failures` allows more"
        attempts = self.began.max_failures + 1
        return RemoteError(f"run {self.began.name}", f"its process ended by {self.by}, {attempts} time(s)", hint=hint)


def outlasted(
    start: Callable[[int, Connection, Path], Process | None], *inputs: Any, log: Callable[[Said], None] = Said.log
) -> Ending | None:
    """Starts a child with `start(attempt, connection, scratch)`, sends it `inputs`, and restarts it while it dies after
    `Started`. The first SIGINT or SIGTERM asks it to stop, the second kills it. `start` may fork: in the forked child
    it returns None, and so does this function."""
    failures, pid = 0, os.getpid()
    with signals_given() as signals:
        for attempt in count():
            scratch = Path(tempfile.mkdtemp(prefix="lmray-"))
            here, there = Pipe()
            try:
                if (child := start(attempt, there, scratch)) is None:
                    return None
                there.close()
                with suppress(OSError):  # it has ended already
                    for one in inputs:
                        here.send(one)
                ending = _followed(child, here, signals, log)
            finally:
                here.close()
                if os.getpid() == pid:
                    shutil.rmtree(scratch, ignore_errors=True)
            failures = 1 if ending.gets_on else failures + 1
            if not ending.died or signals or ending.began is None or failures > ending.began.max_failures:
                return ending
            if ending.code != AGAIN:  # which it has given a reason for
                log(
                    Said(f"the run's process ended by {ending.by}; another goes on from what is saved", logging.WARNING)
                )
    raise AssertionError("unreachable")


def _followed(child: Process, link: Connection, signals: list[int], log: Callable[[Said], None]) -> Ending:
    """Hears what `child` logs, and passes on what this process is told, until it ends."""
    ending, passed, silent = Ending(), 0, threading.Event()
    while (code := child.poll()) is None:
        if len(signals) > passed:
            passed = len(signals)
            while _heard(link, ending, 0, log):  # what it said before
                pass
            if passed == 1 and ending.began is not None and ending.began.saves:
                log(Said(STOPPING))
            if passed > 1 or ending.began is None or not ending.began.is_told:
                with suppress(ProcessLookupError):
                    os.kill(child.pid, signal.SIGTERM if passed == 1 else signal.SIGKILL)
        if not _heard(link, ending, LOOK_S, log):
            silent.wait(LOOK_S / 10)  # it is about to end
    while _heard(link, ending, 0, log):
        pass
    ending.code, ending.num_signals = code, len(signals)
    return ending


def _heard(link: Connection, ending: Ending, wait_s: float, log: Callable[[Said], None]) -> bool:
    """Waits for the child's next word; False where there are no more."""
    try:
        if not link.poll(wait_s):
            return wait_s > 0
        word = link.recv()
    except (EOFError, OSError):
        return False
    if isinstance(word, Began):
        ending.gets_on, ending.began = ending.began is not None, word
    elif isinstance(word, Said):
        log(word)
    else:
        ending.outcome = word
    return True


_given: list[int] = []
"""What the main thread's block of `signals_given` is told; others share it."""


@contextmanager
def signals_given() -> Iterator[list[int]]:
    """Those that this process is given within the block, instead of what they would do. Only the main thread may set
    handlers: a block in another thread is told what the main thread's is, so that all children are asked to stop. A
    SIGINT that is ignored, as of commands that a shell runs in the background, stays so."""
    global _given
    if threading.current_thread() is not threading.main_thread():
        yield _given
        return
    given = _given = []
    numbers = [one for one in (signal.SIGINT, signal.SIGTERM) if signal.getsignal(one) != signal.SIG_IGN]
    before = {one: signal.signal(one, lambda number, _: given.append(number)) for one in numbers}
    here = os.getpid()
    try:
        yield given
    finally:
        _given = []
        if os.getpid() == here:  # else it is a fork, which has handlers of its own
            for number, handler in before.items():
                signal.signal(number, handler)
