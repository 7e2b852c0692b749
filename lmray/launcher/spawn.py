"""Calls a function in a supervised subprocess, and returns or raises as it does."""

from __future__ import annotations

import logging
import os
import pickle
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from lmray.launcher.supervisor import Call, ExitInfo, LogLine, supervise
from lmray.launcher.tracker import JobTracker, get_tracker

if TYPE_CHECKING:
    from lmray.job import Job

T = TypeVar("T")
DRAIN_TIMEOUT_S = 2.0
"""Time to drain a child's output after it exits: a Ray that it started may hold the pipe open forever."""


def can_pickle(job: Job) -> bool:
    """Whether a child process can unpickle `job`.

    It cannot if the job uses a class that a script defines, since only Ray pickles such classes by value.
    """
    try:
        return b"__main__" not in pickle.dumps(job)
    except (pickle.PicklingError, AttributeError, TypeError):
        return False


def call_in_subprocess(function: Callable[..., T], *arguments: object, **environment: str) -> T:
    """Calls `function` in a child process, and returns its result or raises its error.

    Args:
        function: The function to call, which is pickled.
        *arguments: The function's arguments, which are pickled too.
        **environment: Extra environment variables of the child.

    Raises:
        KeyboardInterrupt: The child was stopped without a result.
        RemoteError: The child died.
    """
    return _unpack_outcome(supervise(Call(function, arguments, environment)))


def call_in_driver(function: Callable[..., T], *arguments: object, **environment: str) -> T:
    """Like `call_in_subprocess`, but the child is the driver of this thread's job, whose record lists each attempt."""
    from lmray.launcher.run_warnings import LOGGED  # a supervisor has no use for it

    # The driver prepares the job again, and warns of what this process has warned of.
    known = set(LOGGED.get())

    def log(line: LogLine) -> None:
        if line.level != logging.WARNING or line.text not in known:
            line.log()

    return _unpack_outcome(supervise(Call(function, arguments, environment), get_tracker(), log=log))


@contextmanager
def start_in_subprocess(function: Callable[..., T], *arguments: object) -> Iterator[Future[T]]:
    """Like `call_in_subprocess`, but yields a future and runs the child during the block.

    A child that outlasts the block is killed.
    """
    child: Future[subprocess.Popen[bytes]] = Future()

    def on_start(process: subprocess.Popen[bytes]) -> None:
        child.set_result(process)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # the main thread decides who receives it

    with ThreadPoolExecutor(1, thread_name_prefix="lmray-child") as pool:
        outcome = pool.submit(lambda: _unpack_outcome(supervise(Call(function, arguments), on_start=on_start)))
        try:
            wait([child, outcome], return_when=FIRST_COMPLETED)
            yield outcome
        finally:
            if child.done():
                child.result().kill()


def call_in_named_subprocess(
    name: str, function: Callable[..., T], *arguments: object, tracker: JobTracker | None = None, **environment: str
) -> T:
    """Like `call_in_subprocess`, but logs the child's messages and output with `name` before each line.

    Any thread may call this. With a `tracker`, the child is the driver of the tracker's job.
    """

    def log(line: LogLine) -> None:
        if tracker is not None:
            tracker.log.add(line.text)
        replace(line, text="\n".join(f"{name}: {text}" for text in line.text.splitlines() or [""])).log()

    return _call_capturing_output(log, Call(function, arguments, environment), tracker)


def call_in_logged_subprocess(
    log_text: Callable[[str], None], function: Callable[..., T], *arguments: object, **environment: str
) -> T:
    """Like `call_in_subprocess`, but passes the child's messages and output to `log_text`. Any thread may call this."""

    def log(line: LogLine) -> None:
        prefix = "warning: " if line.level == logging.WARNING else ""
        log_text(prefix + line.text)

    return _call_capturing_output(log, Call(function, arguments, environment), None)


def _call_capturing_output(log: Callable[[LogLine], None], call: Call, tracker: JobTracker | None) -> Any:
    read, write = os.pipe()

    def listen() -> None:
        with open(read, encoding="utf-8", errors="replace") as lines:
            for line in lines:
                log(LogLine(line))

    listener = threading.Thread(target=listen, name="lmray-output", daemon=True)
    listener.start()
    try:
        return _unpack_outcome(supervise(replace(call, output=write), tracker, log=log))
    finally:
        os.close(write)
        listener.join(DRAIN_TIMEOUT_S)


def _unpack_outcome(exit_info: ExitInfo) -> Any:
    if exit_info.outcome is None:
        raise KeyboardInterrupt if exit_info.num_signals else exit_info.make_error()
    if exit_info.outcome.error is not None:
        raise exit_info.outcome.error
    return exit_info.outcome.value
