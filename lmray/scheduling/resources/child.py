"""Calls functions in a short-lived child process, so that their imports, their memory and their failures stay there.

A job's own processes, which have signals, a log and a record, are those of `lmray.launcher.supervisor`.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pkgutil import resolve_name
from typing import Any

from lmray.errors import LmrayError, RemoteError

_PROGRAM = f"import sys; from {__name__} import answer_calls; answer_calls(int(sys.argv[1]), sys.argv[2])"
_PR_SET_PDEATHSIG = 1  # from Linux's prctl.h


class ChildTimeoutError(RemoteError):
    """A call in a child process has not returned in time."""


@dataclass(frozen=True)
class Child:
    """A process that `open_child` has started."""

    where: str
    link: Connection
    process: subprocess.Popen[bytes]
    timeout_s: float | None

    def call(self, function: Callable[..., Any] | str, /, *arguments: object, **options: object) -> Any:
        """Returns what `function` returns in the child, or raises its LmrayError. Any other error, and the child's
        death, raise RemoteError. A function that this process should not import is named as `module:function`."""
        try:
            self.link.send((function, arguments, options))
            if not self.link.poll(self.timeout_s):
                raise ChildTimeoutError(self.where, f"took longer than {self.timeout_s:g} s")
            value, error = self.link.recv()
        except (EOFError, OSError):
            status = self.process.wait()
            hint = "the kernel kills a process that runs out of memory" if status == -signal.SIGKILL else None
            raise RemoteError(self.where, f"ended with status {status}", hint=hint) from None

        if error is not None:
            raise error
        return value


@contextmanager
def open_child(
    where: str,
    *,
    environment: Mapping[str, str] = os.environ,
    timeout_s: float | None = None,
    is_quiet: bool = False,
) -> Iterator[Child]:
    """Starts a child, which is killed when the block ends, also amid a call of another thread.

    Args:
        where: What errors call the child.
        environment: All its environment variables.
        timeout_s: The time for each call.
        is_quiet: Drops its output, which otherwise is that of this process.
    """
    variables = {**environment, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    output = subprocess.DEVNULL if is_quiet else None

    # `link` is closed with its last reference, since another thread may still read from it when the block ends.
    link, child_end = Pipe()
    with child_end:  # closes the parent's copy, or the pipe would stay open after the child's exit
        # With `-P`, a user's `datasets.py` in the working directory does not replace the library.
        command = [sys.executable, "-P", "-c", _PROGRAM, str(child_end.fileno()), where]
        process = subprocess.Popen(
            command,
            env=variables,
            pass_fds=[child_end.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        yield Child(where, link, process, timeout_s)
    finally:
        process.kill()
        process.wait()


def answer_calls(descriptor: int, where: str) -> None:
    """Runs in the child: makes each call that arrives, and sends back the result or the error."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    os.set_inheritable(descriptor, False)
    gc.set_threshold(100_000)  # most of its time goes to imports, which leave no garbage

    link = Connection(descriptor)
    with suppress(EOFError):
        while True:
            function, arguments, options = link.recv()
            try:
                if isinstance(function, str):
                    function = resolve_name(function)
                link.send((function(*arguments, **options), None))
            except LmrayError as error:
                link.send((None, error))
            except Exception as error:  # unpickling this error could import its library in the parent
                traceback.print_exc()
                link.send((None, RemoteError(where, f"raised {type(error).__name__}: {error}")))
