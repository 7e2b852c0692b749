"""Standalone script that runs a command for as long as its stdin stays open: `python watchdog.py FOLDER COMMAND...`.

The parent holds the other end of the pipe, which closes however the parent exits; the command's whole process group is
then terminated, and FOLDER is removed unless that argument is empty. Stdout is the command's log, a file open for
reading and appending, which is truncated to its tail. Uses only the standard library, so that it starts quickly.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import suppress

GRACE_S = 5.0
"""Time between SIGTERM and SIGKILL."""
POLL_S = 60.0
"""Interval between checks of the log size."""
LOG_BYTES = 4_000_000
"""Maximum log size."""
TAIL_BYTES = 100_000
"""Size of the tail that survives truncation."""


def watch(folder: str, command: list[str]) -> int:
    """Run `command` and return its exit code; no process of its group survives."""
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
    threading.Thread(target=_terminate_on_eof, args=(process,), daemon=True).start()
    code = process.wait()
    _signal(process.pid, signal.SIGKILL)
    if folder:
        shutil.rmtree(folder, ignore_errors=True)
    return code if code >= 0 else 128 - code


def _terminate_on_eof(process: subprocess.Popen[bytes]) -> None:
    is_open = True
    while is_open:
        readable, _, _ = select.select([0], [], [], POLL_S)
        is_open = not readable or bool(os.read(0, 4096))
        _truncate_log(log=1)
    _signal(process.pid, signal.SIGTERM)
    with suppress(subprocess.TimeoutExpired):
        process.wait(GRACE_S)
    _signal(process.pid, signal.SIGKILL)


def _truncate_log(log: int) -> None:
    size = os.fstat(log).st_size
    if size > LOG_BYTES:
        tail = os.pread(log, TAIL_BYTES, size - TAIL_BYTES)
        os.ftruncate(log, 0)
        os.write(log, tail)


def _signal(group: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):  # already gone; macOS denies signals to zombies
        os.killpg(group, number)


if __name__ == "__main__":
    watcher = os.fork()  # use a grandchild: Ray kills a worker's children together with the worker
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(watcher, 0)[1]) if watcher else watch(sys.argv[1], sys.argv[2:]))
