"""The file that a shell has redirected stdout to, as in `lmray new sweep job.yaml > sweep.yaml`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

STDOUT = 1
MAX_PATH_BYTES = 1024
"""The size of the buffer that macOS fills: its MAXPATHLEN."""


def find_stdout_path() -> Path | None:
    """The file's absolute path. None for a terminal or a pipe, or if the system does not tell."""
    try:
        path = _read_path(STDOUT)
        return path if path.is_file() else None
    except OSError:
        return None


def _read_path(descriptor: int) -> Path:
    if sys.platform == "darwin":
        import fcntl

        buffer = fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(MAX_PATH_BYTES))
        return Path(os.fsdecode(buffer.partition(b"\0")[0]))
    return Path(f"/proc/self/fd/{descriptor}").resolve()
