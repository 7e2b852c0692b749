"""A copy of this process does the work, while this one has brought in nothing heavy yet: then it is brought in once."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import Ending, Outcome, outlasted


class Forked:
    """A child of `os.fork`."""

    def __init__(self, pid: int):
        self.pid = pid

    def poll(self) -> int | None:
        pid, status = os.waitpid(self.pid, os.WNOHANG)
        return os.waitstatus_to_exitcode(status) if pid else None


def may_fork() -> bool:
    """Whether a copy of this process is whole: threads are not copied, nor is what libraries know of them."""
    return threading.active_count() == 1 and "torch" not in sys.modules


def in_fork(work: Callable[[int], None]) -> Ending:
    """How the process ended that did `work`, given the number of the attempt; it ends with it, and what `work` raises
    goes up from here as it does without a fork."""
    parent = os.getpid()

    def start(attempt: int, link: Connection, scratch: Path) -> Forked:
        sys.stdout.flush()
        sys.stderr.flush()
        if pid := os.fork():
            return Forked(pid)
        child = Child(link, parent=parent, attempt=attempt, scratch=scratch, talks=False)
        try:
            work(attempt)
        finally:
            child.ends(Outcome())  # it has said the rest itself
        raise SystemExit(0)

    return outlasted(start)
