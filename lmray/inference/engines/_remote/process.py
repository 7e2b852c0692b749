"""A server subprocess that never outlives its parent."""

from __future__ import annotations

import fcntl
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

import httpx
import psutil

from lmray.errors import RemoteError

WATCHDOG = Path(__file__).with_name("watchdog.py")
POLL_S = 0.1
NUM_LINES = 12
"""Lines of the log tail in messages."""
NUM_BYTES = 8192
"""Bytes that are read from the log's end to find those lines."""
LOG_BYTES = 2**20
"""Size of the log head that is searched for the first exception."""
EXCEPTION = re.compile(rb"(?:^|[\])] )([\w.]+(?:Error|Exception): .+)", re.MULTILINE)
"""The last line of a traceback, possibly after a logger's prefix."""
LOG_VARIABLE = "LMRAY_SERVER_LOG"
"""An endpoint's replica names the log's file in it, for `lmray endpoints logs`."""
EXIT_TIMEOUT_S = 30.0
"""Maximum wait for the process group to exit."""


class ServerProcess:
    """A running `command`, whose process group ends on `close` and also when this process dies."""

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], *, name: str, folder: Path | None = None
    ):
        """`folder` is removed after the process, however that ends."""
        self.name = name
        self.folder = folder
        self._log = _open_log()
        flags = fcntl.fcntl(self._log, fcntl.F_GETFL)
        fcntl.fcntl(self._log, fcntl.F_SETFL, flags | os.O_APPEND)  # writes go to the end even after truncation
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", str(WATCHDOG), str(folder or ""), *command],
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=subprocess.STDOUT,
            env=dict(environment),
            start_new_session=True,  # Ctrl-C goes to the parent, which then closes the engine
        )

    def wait_until_healthy(self, url: str, timeout_s: float, *, socket: str | None = None) -> None:
        """Wait until `url` returns 200. On exit or timeout, close and raise RemoteError with the log tail."""
        deadline = time.monotonic() + timeout_s
        try:
            with httpx.Client(transport=httpx.HTTPTransport(uds=socket), trust_env=False, timeout=5.0) as client:
                while self.failure() is None:
                    with suppress(httpx.HTTPError):
                        if client.get(url).status_code == 200:
                            return
                    if time.monotonic() > deadline:
                        found = f"is not ready after {timeout_s:g} s; {self.describe_log()}"
                        raise RemoteError(self.name, found, hint="raise `engine.start_timeout_s`")
                    time.sleep(POLL_S)
            raise RemoteError(self.name, f"did not start: {self.failure()}")
        except BaseException:
            self.close()
            raise

    def failure(self, wait_s: float = 0.0) -> str | None:
        """The reason why the process exited; None if it still runs after `wait_s`."""
        with suppress(subprocess.TimeoutExpired):
            return f"it exited with code {self._process.wait(wait_s)}; {self.describe_log()}"
        return None

    def is_stopped(self) -> bool:
        """Whether a signal has stopped the process or one of its descendants."""
        with suppress(psutil.Error):  # one has exited meanwhile
            processes = psutil.Process(self._process.pid).children(recursive=True)
            return any(process.status() == psutil.STATUS_STOPPED for process in processes)
        return False

    def close(self) -> None:
        """Terminate the process and its children, and wait for them."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            self._process.wait(EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._log.close()

    def describe_log(self) -> str:
        """The first exception, then the tail: Ray Serve passes on only an error's first line."""
        if self._log.closed:
            return "it was closed"
        log = self._log.fileno()
        start = max(0, os.fstat(log).st_size - NUM_BYTES)
        lines = os.pread(log, NUM_BYTES, start).decode(errors="replace").splitlines()[-NUM_LINES:]  # no seek
        prefix = f"{cause}; " if (cause := self.find_root_cause()) else ""
        return f"{prefix}end of its log:\n" + "\n".join(lines) if lines else "its log is empty"

    def find_root_cause(self) -> str:
        """The first exception in the log, if any; vLLM refers to it with `See root cause above`."""
        return self.search_log(EXCEPTION)

    def search_log(self, pattern: re.Pattern[bytes]) -> str:
        """The first group of the first match in the log's head, if any."""
        match = None if self._log.closed else pattern.search(os.pread(self._log.fileno(), LOG_BYTES, 0))
        return match.group(1).decode(errors="replace") if match else ""


def _open_log() -> IO[bytes]:
    """An empty file, which the caller closes."""
    path = os.environ.get(LOG_VARIABLE)
    return open(path, "w+b") if path else tempfile.TemporaryFile()


def find_free_port() -> int:
    """A loopback port on which nothing listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
