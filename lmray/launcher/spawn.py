"""A new process does the work of one that has threads, or libraries that do not outlast a fork.

It is given a function and its arguments, and where this process finds modules; `__main__` is not run again.
"""

from __future__ import annotations

import logging
import os
import pickle
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from lmray.launcher.supervised import Child
from lmray.launcher.supervisor import Ending, Outcome, Said, outlasted

BEGIN = (
    "import sys; from multiprocessing.connection import Connection; link = Connection(int(sys.argv[1])); "
    "sys.path[:] = link.recv(); from lmray.launcher.spawn import main; main(link, *sys.argv[2:])"
)
LAST_WORDS_S = 2.0
"""So long a process that has ended is listened to: a Ray that it started may have its output open for ever."""
Start = Callable[[int, Connection, Path], subprocess.Popen[bytes]]


def in_new_process(function: Callable[..., Any], *arguments: Any, **environment: str) -> Any:
    """What `function` gives there, or raises. `environment`: variables that it has besides this one's. Raises
    KeyboardInterrupt where it was asked to stop and did not say how that ended, RemoteError where it died."""
    return _outcome(outlasted(_starting(environment), sys.path, (function, arguments)))


def in_named_process(name: str, function: Callable[..., Any], *arguments: Any, **environment: str) -> Any:
    """Like `call_in_subprocess`, from any thread; logs its messages and its output with `name` before each line."""

    def log(line: Said) -> None:
        replace(line, text="\n".join(f"{name}: {text}" for text in line.text.splitlines() or [""])).log()

    return _call_capturing_output(log, function, arguments, environment)


def in_logged_process(
    say: Callable[[str], None], function: Callable[..., Any], *arguments: Any, **environment: str
) -> Any:
    """Like `call_in_subprocess`, from any thread; passes its messages and its output to the callback as plain text."""

    def log(line: Said) -> None:
        say("warning: " * (line.level == logging.WARNING) + line.text)

    return _call_capturing_output(log, function, arguments, environment)


def _call_capturing_output(
    log: Callable[[Said], None], function: Callable[..., Any], arguments: tuple, environment: Mapping[str, str]
) -> Any:
    read, write = os.pipe()

    def listen() -> None:
        with open(read, encoding="utf-8", errors="replace") as lines:
            for line in lines:
                log(Said(line))

    listener = threading.Thread(target=listen, name="lmray-output", daemon=True)
    listener.start()
    try:
        return _outcome(outlasted(_starting(environment, write), sys.path, (function, arguments), log=log))
    finally:
        os.close(write)
        listener.join(LAST_WORDS_S)


def _starting(environment: Mapping[str, str], output: int | None = None) -> Start:
    """Starts new processes with those variables besides this one's, whose output goes to `output`, by default where
    this one's goes."""

    def start(attempt: int, link: Connection, scratch: Path) -> subprocess.Popen[bytes]:
        words = [link.fileno(), os.getpid(), attempt, scratch]
        command, variables = [sys.executable, "-c", BEGIN, *map(str, words)], {**os.environ, **environment}
        return subprocess.Popen(command, env=variables, pass_fds=[link.fileno()], stdout=output, stderr=output)

    return start


def _outcome(ending: Ending | None) -> Any:
    assert ending is not None
    if ending.outcome is None:
        raise KeyboardInterrupt if ending.num_signals else ending.error()
    if ending.outcome.error is not None:
        raise ending.outcome.error
    return ending.outcome.value


def main(link: Connection, parent: str, attempt: str, scratch: str) -> None:
    """What the new process does."""
    child = Child(link, parent=int(parent), attempt=int(attempt), scratch=Path(scratch), forwards_logs=True)
    try:
        function, arguments = link.recv()
        child.imported()
        outcome = Outcome(function(*arguments))
    except KeyboardInterrupt:
        outcome = Outcome(error=KeyboardInterrupt())
    except Exception as error:
        outcome = Outcome(error=_portable(error))
    child.ends(outcome)


def _portable(error: Exception) -> Exception:
    """`error` as another process can raise it, with the place it comes from."""
    error.add_note("".join(traceback.format_tb(error.__traceback__)))
    try:
        pickle.dumps(copy(error))  # which makes it anew, as another process does
    except Exception:  # whatever its class does
        return RuntimeError(f"{type(error).__name__}: {error}")
    return error
