"""Simulates a kill at a chosen file operation, without ending the process.

Python's audit events report every file that any code opens for writing, renames or removes. The chosen operation and
all later ones fail, so cleanup handlers have no effect, as after a real kill.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from unittest.mock import patch

from lmray.store.storage import files

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND
DEAD_PID = 2**22 + 1
"""Greater than any real process id."""


class Killed(BaseException):
    """Raised in the code under test at the simulated kill."""


class _KillInjector:
    """Counts file operations below `root`, and raises Killed from operation `kill_at` on."""

    def __init__(self):
        self.root = ""
        self.kill_at = 0
        self.seen: list[tuple[str, str]] = []
        sys.addaudithook(self._on_event)

    def _on_event(self, event: str, arguments: tuple) -> None:
        if not self.root or not self._is_write(event, arguments):
            return
        path = next((str(argument) for argument in arguments if str(argument).startswith(self.root)), None)
        if path is None:
            return
        self.seen.append((event, re.sub(r"-[0-9a-f]{8}\.tmp|[0-9a-f]{16,}|\d+", "N", path.removeprefix(self.root))))
        if self.kill_at and len(self.seen) >= self.kill_at:
            raise Killed(event, path)

    @staticmethod
    def _is_write(event: str, arguments: tuple) -> bool:
        if event == "open":
            return isinstance(arguments[2], int) and bool(arguments[2] & WRITE_FLAGS)
        return event in ("os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.truncate", "os.link")


@cache
def _injector() -> _KillInjector:
    """One per process, because an audit hook cannot be removed."""
    return _KillInjector()


def file_operations(root: Path, run: Callable[[], object], *, kill_at: int = 0) -> list[tuple[str, str]]:
    """The file operations of `run` below `root`, as `(event, path)` with numbers in paths normalized. Raises Killed at
    operation `kill_at`, counted from 1; temporary files then look as if their writer had died."""
    injector = _injector()
    injector.root = str(root)
    injector.kill_at = kill_at
    injector.seen = []
    writer = f"{files.platform.node()}-{DEAD_PID}" if kill_at else files._writer_id()
    try:
        with patch.object(files, "_writer_id", lambda: writer):
            run()
    finally:
        injector.root = ""
    return injector.seen
