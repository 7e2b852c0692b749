"""Signal handlers for a block. SIGTERM, from `ray job stop`, Kubernetes or Slurm, acts like Ctrl-C."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from types import FrameType

_signals: list[int] = []
_is_sigterm_watched = False


def enable_stop_signals() -> None:
    """Lets SIGTERM and SIGINT reach this process, even if it was started with SIGTERM blocked or SIGINT ignored."""
    if not _is_sigterm_watched:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # a local Ray's processes inherit it blocked
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # as in a shell's background job
        signal.signal(signal.SIGINT, signal.default_int_handler)


def watch_sigterm(on_sigterm: Callable[[int], None]) -> None:
    """Starts a thread that passes the sender's process id of each SIGTERM to `on_sigterm`. The thread then interrupts
    the main thread, as Ctrl-C does.

    Call this in the main thread, before any other thread starts. A signal handler cannot learn the sender, and waiting
    for a signal works only if all threads block that signal.
    """
    global _is_sigterm_watched
    _is_sigterm_watched = True
    enable_stop_signals()
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # Ray blocks it
    main_thread = threading.get_ident()

    def watch() -> None:
        while True:
            on_sigterm(signal.sigwaitinfo({signal.SIGTERM}).si_pid)
            signal.pthread_kill(main_thread, signal.SIGINT)

    threading.Thread(target=watch, name="lmray-sigterm", daemon=True).start()


def find_session_starter() -> int:
    """Returns the process id of the parent of this process's session leader, or 0 if that is unknown."""
    try:
        status = Path(f"/proc/{os.getsid(0)}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return 0
    return int(status.rpartition(")")[2].split()[1])  # after the command's name come the state and the parent


def treat_sigterm_as_interrupt() -> AbstractContextManager[None]:
    """Passes SIGTERM to the current SIGINT handler within the block."""
    return handle_signals({signal.SIGTERM: _interrupt})


def _interrupt(number: int, frame: FrameType | None) -> None:
    """Calls the SIGINT handler.

    Sending the signal would not do: the driver of a submitted job may have SIGINT blocked or ignored.
    """
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        raise KeyboardInterrupt
    handler(signal.SIGINT, frame)


@contextmanager
def handle_signals(handlers: dict[int, Callable[[int, FrameType | None], object]]) -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():  # only the main thread may set handlers
        yield
        return
    previous = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def collect_signals(*, only_first: bool = False) -> Iterator[list[int]]:
    """Collects SIGINT and SIGTERM in a list within the block. Other threads, which cannot set handlers, share the main
    thread's list so that all children stop. An ignored SIGINT (as in a shell's background job) stays ignored.
    With `only_first`, a repeated signal is dropped."""
    global _signals
    if threading.current_thread() is not threading.main_thread():
        yield _signals
        return
    signals = _signals = []
    numbers = [number for number in (signal.SIGINT, signal.SIGTERM) if signal.getsignal(number) != signal.SIG_IGN]

    def collect(number: int, frame: FrameType | None) -> None:
        if not (only_first and signals):
            signals.append(number)

    try:
        with handle_signals(dict.fromkeys(numbers, collect)):
            yield signals
    finally:
        _signals = []
