"""Calls a function in a supervised subprocess, when forking is unsafe. `__main__` is not run again."""

from __future__ import annotations

import logging
import os
import pickle
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.supervisor import ChildOutcome, ExitInfo, LogLine, supervise
from lmray.libraries import DEFAULT_VARIABLES

BOOTSTRAP_CODE = (
    "import sys; from multiprocessing.connection import Connection; link = Connection(int(sys.argv[1])); "
    "sys.path[:] = link.recv(); from lmray.launcher.spawn import main; main(link, *sys.argv[2:])"
)
DRAIN_TIMEOUT_S = 2.0
"""Time to drain a child's output after it exits: a Ray that it started may hold the pipe open forever."""
ProcessStarter = Callable[[int, Connection, Path], subprocess.Popen[bytes]]


def can_pickle(job: Any) -> bool:
    """Whether a child process can load `job`. Not with classes defined in a script: only Ray pickles them by value."""
    try:
        return b"__main__" not in pickle.dumps(job)
    except (pickle.PicklingError, AttributeError, TypeError):
        return False


def call_in_subprocess(function: Callable[..., Any], *arguments: Any, **environment: str) -> Any:
    """Returns or raises as `function` does in a child with the extra variables `environment`. Raises KeyboardInterrupt
    if the child was stopped without a result, RemoteError if it died."""
    return _unpack_outcome(supervise(_make_starter(environment), sys.path, (function, arguments)))


@contextmanager
def start_in_subprocess(function: Callable[..., Any], *arguments: Any) -> Iterator[Future[Any]]:
    """Like `call_in_subprocess`, but the child runs during the block. If it outlasts the block, it is killed."""
    child: Future[subprocess.Popen[bytes]] = Future()

    def start(attempt: int, link: Connection, scratch: Path) -> subprocess.Popen[bytes]:
        child.set_result(_make_starter({})(attempt, link, scratch))
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # the main thread decides who receives it
        return child.result()

    with ThreadPoolExecutor(1, thread_name_prefix="lmray-child") as pool:
        outcome = pool.submit(lambda: _unpack_outcome(supervise(start, sys.path, (function, arguments))))
        try:
            wait([child, outcome], return_when=FIRST_COMPLETED)
            yield outcome
        finally:
            if child.done():
                child.result().kill()


def call_in_named_subprocess(name: str, function: Callable[..., Any], *arguments: Any, **environment: str) -> Any:
    """Like `call_in_subprocess`, from any thread; logs its messages and its output with `name` before each line."""

    def log(line: LogLine) -> None:
        replace(line, text="\n".join(f"{name}: {text}" for text in line.text.splitlines() or [""])).log()

    return _call_capturing_output(log, (function, arguments), environment)


def call_in_logged_subprocess(
    log_text: Callable[[str], None], function: Callable[..., Any], *arguments: Any, **environment: str
) -> Any:
    """Like `call_in_subprocess`, from any thread; passes its messages and its output to the callback as plain text."""

    def log(line: LogLine) -> None:
        log_text("warning: " * (line.level == logging.WARNING) + line.text)

    return _call_capturing_output(log, (function, arguments), environment)


def _call_capturing_output(log: Callable[[LogLine], None], call: tuple, environment: Mapping[str, str]) -> Any:
    read, write = os.pipe()

    def listen() -> None:
        with open(read, encoding="utf-8", errors="replace") as lines:
            for line in lines:
                log(LogLine(line))

    listener = threading.Thread(target=listen, name="lmray-output", daemon=True)
    listener.start()
    try:
        return _unpack_outcome(supervise(_make_starter(environment, write), sys.path, call, log=log))
    finally:
        os.close(write)
        listener.join(DRAIN_TIMEOUT_S)


def _make_starter(environment: Mapping[str, str], output: int | None = None) -> ProcessStarter:
    def start(attempt: int, link: Connection, scratch: Path) -> subprocess.Popen[bytes]:
        argv = [link.fileno(), os.getpid(), attempt, scratch]
        command = [sys.executable, "-c", BOOTSTRAP_CODE, *map(str, argv)]
        variables = {**DEFAULT_VARIABLES, **os.environ, **environment}
        return subprocess.Popen(command, env=variables, pass_fds=[link.fileno()], stdout=output, stderr=output)

    return start


def _unpack_outcome(exit_info: ExitInfo | None) -> Any:
    assert exit_info is not None
    if exit_info.outcome is None:
        raise KeyboardInterrupt if exit_info.num_signals else exit_info.make_error()
    if exit_info.outcome.error is not None:
        raise exit_info.outcome.error
    return exit_info.outcome.value


def main(link: Connection, parent: str, attempt: str, scratch: str) -> None:
    """Entry point of the child."""
    child = SupervisedProcess(link, parent=int(parent), attempt=int(attempt), scratch=Path(scratch), forwards_logs=True)
    try:
        function, arguments = link.recv()
        child.finish_imports()
        outcome = ChildOutcome(function(*arguments))
    except KeyboardInterrupt:
        outcome = ChildOutcome(error=KeyboardInterrupt())
    except Exception as error:
        outcome = ChildOutcome(error=_make_picklable(error))
    child.finish(outcome)


def _make_picklable(error: Exception) -> Exception:
    """`error` in a form that survives pickling, with its traceback as a note."""
    error.add_note("".join(traceback.format_tb(error.__traceback__)))
    try:
        pickle.dumps(copy(error))  # copying reconstructs it, as unpickling does
    except Exception:
        return RuntimeError(f"{type(error).__name__}: {error}")
    return error
