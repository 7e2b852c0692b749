"""A job's log as the store keeps it: its beginning and its end, without secrets."""

from __future__ import annotations

import os
import re
import threading
import time
from contextlib import suppress
from pathlib import Path

from lmray.common.redaction import SECRET_VARIABLE, has_secret, names_file
from lmray.store.metrics.progress_state import ProgressState

HEAD_BYTES = 64 * 2**10
"""How much of a long log's beginning is kept. The beginning holds the job's plan."""
TAIL_BYTES = 448 * 2**10
GAP = b"[... lines are left out here ...]\n"
PROGRESS_INTERVAL_S = 10.0
HARMLESS_VARIABLE = re.compile(
    r"(LMRAY|RAY|NCCL|GLOO|CUDA|TORCH|PYTORCH|OMP|MKL|HF|TRANSFORMERS|TOKENIZERS|VLLM|WANDB|MLFLOW|LC)_\w+"
    r"|PYTHON\w+|PATH|LANG|TZ|AWS_(DEFAULT_REGION|REGION|PROFILE|ENDPOINT_URL)|\w+_(PATH|FILE|DIR)"
)
"""Matches the environment variables that count as settings, unless the name or the value looks like a secret."""
HARMLESS_VALUE = re.compile(r"\d{0,3}|true|false|yes|no|on|off", re.IGNORECASE)


class JobLog:
    """Holds the log of a job that has no log file, in a bounded amount of memory. Thread-safe."""

    def __init__(self) -> None:
        self._head = bytearray()
        self._tail = bytearray()
        self._has_gap = False
        self._lock = threading.Lock()
        self._started = time.monotonic()
        self._progress_due = 0.0
        self._last_progress: tuple[str, int] | None = None

    def add(self, text: str) -> None:
        line = text.rstrip("\n").encode(errors="replace") + b"\n"
        with self._lock:
            if not self._tail and len(self._head) + len(line) <= HEAD_BYTES:
                self._head += line
                return
            self._tail += line
            if len(self._tail) > TAIL_BYTES:
                del self._tail[:-TAIL_BYTES]
                self._has_gap = True

    def add_progress(self, state: ProgressState) -> None:
        """Logs the progress at most every PROGRESS_INTERVAL_S, and also when a task is complete."""
        now = time.monotonic()
        is_due = now >= self._progress_due or state.done == state.total
        if is_due and (state.what, state.done) != self._last_progress:
            self._progress_due = now + PROGRESS_INTERVAL_S
            self._last_progress = (state.what, state.done)
            self.add(state.format_line(now - self._started))

    def read(self) -> str:
        with self._lock:
            if self._has_gap:
                return _join_ends(bytes(self._head), bytes(self._tail))
            return (self._head + self._tail).decode(errors="replace")


def find_log_file(submission_id: str) -> Path | None:
    """Returns the file into which Ray writes this submission's output, or None if the output goes elsewhere."""
    # The log file is the stderr of this process or, if stderr is redirected, of the session's leader.
    for pid in (os.getpid(), os.getsid(0)):
        with suppress(OSError):
            path = Path(f"/proc/{pid}/fd/2").readlink()
            if path.name.endswith(f"-{submission_id}.log"):
                return path
    return None


def read_log_file(path: Path) -> str:
    """Returns the text of a log file. A long log is cut to its first HEAD_BYTES and its last TAIL_BYTES."""
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size <= HEAD_BYTES + TAIL_BYTES:
            return file.read(size).decode(errors="replace")
        head = file.read(HEAD_BYTES)
        file.seek(size - TAIL_BYTES)
        return _join_ends(head, file.read(TAIL_BYTES))


def _join_ends(head: bytes, tail: bytes) -> str:
    """Joins the beginning and the end of a log.

    Partial lines are dropped, because redaction would not recognize a secret that is cut in two.
    """
    whole_head = head[: head.rfind(b"\n") + 1]
    whole_tail = tail.partition(b"\n")[2]
    return (whole_head + GAP + whole_tail).decode(errors="replace")


def is_harmless_variable(name: str, value: str) -> bool:
    """Whether an environment variable is known to hold no secret. The path of a secret's file is not a secret."""
    is_named_secret = SECRET_VARIABLE.search(name) is not None and not names_file(name)
    if is_named_secret or has_secret(value, {}):
        return False
    return bool(HARMLESS_VARIABLE.fullmatch(name) or HARMLESS_VALUE.fullmatch(value))
