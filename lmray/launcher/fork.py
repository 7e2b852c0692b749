"""Forks a supervised process before the heavy imports, so that they happen only once."""

from __future__ import annotations

import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NoReturn

from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.supervisor import ChildOutcome, ExitInfo, supervise
from lmray.logs import ROOT


class ForkedProcess:
    """A child of `os.fork`."""

    def __init__(self, pid: int):
        self.pid = pid

    def poll(self) -> int | None:
        pid, status = os.waitpid(self.pid, os.WNOHANG)
        return os.waitstatus_to_exitcode(status) if pid else None


def can_fork() -> bool:
    """Whether forking is safe: threads are not copied, though libraries' state about them is."""
    return threading.active_count() == 1 and "torch" not in sys.modules


@contextmanager
def fork_supervised(on_exit: Callable[[ExitInfo], NoReturn]) -> Iterator[SupervisedProcess]:
    """Runs the block in a forked child, once per attempt. The child exits after it; exceptions propagate as usual.
    The parent never enters the block: it supervises, then calls `on_exit`."""
    parent = os.getpid()
    # With the default handler the child writes to stderr itself, in order with its progress display.
    is_routed = len(logging.getLogger(ROOT).handlers) > 1 or bool(logging.getLogger().handlers)

    def start(attempt: int, connection: Connection, scratch: Path) -> ForkedProcess | None:
        sys.stdout.flush()
        sys.stderr.flush()
        if pid := os.fork():
            return ForkedProcess(pid)
        SupervisedProcess(connection, parent=parent, attempt=attempt, scratch=scratch, forwards_logs=is_routed)
        return None

    if (exit_info := supervise(start)) is not None:
        on_exit(exit_info)
    child = SupervisedProcess.get()
    try:
        yield child
    finally:
        child.finish(ChildOutcome())  # it has printed its result itself
    raise SystemExit(0)
