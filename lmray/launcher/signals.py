"""Signal handlers for a block. SIGTERM, from `ray job stop`, Kubernetes or Slurm, acts like Ctrl-C."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

_signals: list[int] = []


def treat_sigterm_as_interrupt() -> AbstractContextManager[None]:
    """Passes SIGTERM to the current SIGINT handler within the block."""
    return handle_signals({signal.SIGTERM: _interrupt})


def _interrupt(number: int, frame: Any) -> None:
    """Calls the handler directly: the driver of a submitted job may have SIGINT blocked or ignored."""
    handler = signal.getsignal(signal.SIGINT)
    if not callable(handler):
        raise KeyboardInterrupt
    handler(signal.SIGINT, frame)


@contextmanager
def handle_signals(handlers: dict[int, Callable[..., Any]]) -> Iterator[None]:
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
def collect_signals() -> Iterator[list[int]]:
    """Collects SIGINT and SIGTERM in a list within the block. Other threads, which cannot set handlers, share the main
    thread's list so that all children stop. An ignored SIGINT (as in a shell's background job) stays ignored."""
    global _signals
    if threading.current_thread() is not threading.main_thread():
        yield _signals
        return
    signals = _signals = []
    numbers = [number for number in (signal.SIGINT, signal.SIGTERM) if signal.getsignal(number) != signal.SIG_IGN]
    try:
        with handle_signals(dict.fromkeys(numbers, lambda number, _: signals.append(number))):
            yield signals
    finally:
        _signals = []
