"""Calls the user's code of one episode, with deadlines.

Each episode has a thread, as a database connection or a browser belongs to the thread that made it. Coroutines run on
one event loop for the whole process, as an async client belongs to its loop. So code that blocks cannot stop sampling.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

_THREAD_REMEDIES = {
    "only works in main thread of the main interpreter": (
        "remove the use of `signal`, since `tool_timeout_s` limits each call, or run that code in a subprocess"
    ),
    "There is no current event loop in thread": "make the function `async`, or call `asyncio.run` in it",
    "SQLite objects created in a thread can only be used": "connect inside the tool, or in the environment's `reset`",
}
"""What to do about each of Python's errors for code that expects the main thread."""
_LOOP_LOCK = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None


class DeadlineError(Exception):
    """A call did not return in time."""


class CallError(Exception):
    """A call raised; the message has the exception's type and text."""


def explain_thread_error(text: str) -> str | None:
    """The cause and the remedy, if `text` has the error of code that needs the main thread."""
    for error, remedy in _THREAD_REMEDIES.items():
        if error in text:
            return f"each episode runs in a thread of its own, so {remedy}"
    return None


def _get_loop() -> asyncio.AbstractEventLoop:
    global _loop
    with _LOOP_LOCK:
        if _loop is None:
            _loop = asyncio.new_event_loop()
            threading.Thread(target=_loop.run_forever, name="lmray-tools", daemon=True).start()
        return _loop


async def _await(awaitable: Awaitable[Any]) -> Any:
    try:
        return await awaitable
    except SystemExit as error:  # it would end the loop
        raise RuntimeError(f"exited with {error.code}") from None


class Caller:
    """Runs functions one after the other. The thread is a daemon, since Python cannot end a call that hangs."""

    def __init__(self) -> None:
        self.elapsed_s = 0.0
        """The time in finished calls, as the thread measures it: the waiting loop may be busy sampling."""
        self._jobs = SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]()
        self._coroutine: Future[Any] | None = None
        threading.Thread(target=self._work, name="lmray-episode", daemon=True).start()

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        future = Future[Any]()
        future.set_running_or_notify_cancel()  # so that a wait that ends does not cancel it
        self._jobs.put((function, future))
        return future

    async def call(self, function: Callable[[], Any], timeout_s: float) -> Any:
        """The result of `function`, awaited if need be. Raises CallError and DeadlineError."""
        future = self.submit(function)
        waiter = asyncio.wrap_future(future)
        try:
            await asyncio.wait([waiter], timeout=max(timeout_s, 0.0))
        finally:
            if not waiter.cancel():
                waiter.exception()  # marks it as retrieved
            is_given_up = not future.done()
            if is_given_up and self._coroutine is not None:
                self._coroutine.cancel()

        if is_given_up:
            raise DeadlineError
        return future.result()

    def close(self) -> None:
        """Ends the thread after the calls that it has."""
        self._jobs.put(None)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            function, future = job
            started = time.monotonic()
            try:
                result = function()
                if inspect.isawaitable(result):
                    self._coroutine = asyncio.run_coroutine_threadsafe(_await(result), _get_loop())
                    result = self._coroutine.result()
            except BaseException as error:  # user code, which may also call `sys.exit`
                self.elapsed_s += time.monotonic() - started
                future.set_exception(CallError(f"{type(error).__name__}: {error}"))
            else:
                self.elapsed_s += time.monotonic() - started
                future.set_result(result)
