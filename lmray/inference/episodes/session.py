"""The life of one episode's environment: it is made and reset, runs tool calls, gives rewards, and is closed."""

from __future__ import annotations

import asyncio
import inspect
import json
import math
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing
from copy import deepcopy
from functools import partial
from queue import SimpleQueue
from typing import Any

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.errors import ConfigError
from lmray.inference.episodes.args import EpisodeArgs
from lmray.inference.episodes.episode import StopReason
from lmray.inference.episodes.tools import Function, find_close, list_tools, to_text, truncate_result

logger = get_logger(__name__)

MAX_ERROR_LENGTH = 500
CAUGHT_ERROR_LENGTH = 250
"""An exception that a tool has caught and returned is within this many characters of the result's end."""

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


class BrokenEnvironmentError(Exception):
    """The environment failed in a way that is not the policy's fault."""

    def __init__(self, stop_reason: StopReason, failure: str):
        super().__init__(failure)
        self.stop_reason: StopReason = stop_reason


class Session:
    """Its methods raise BrokenEnvironmentError. `close` must follow in any case."""

    def __init__(self, args: EpisodeArgs, functions: Sequence[Function], factory: Function | None):
        self.environment: Any = None
        self.tools: dict[str, Function] = {}
        self.tool_outcomes: dict[str, str | None] = {}
        """As in `Episode`."""
        self._args = args
        self._functions = functions
        self._factory = factory
        self._caller = Caller()
        self._has_timed_out = False
        self._closing = threading.Lock()
        """Taken for good by the one call of `close`."""

    async def reset(self, columns: Mapping[str, Any]) -> str:
        """Makes the environment, and returns its first observation. Raises ConfigError for one without `reset`."""
        if self._factory is not None:
            await self._require(f"`{self._args.environment}`", self._make_environment)
        self.tools = list_tools(self._functions, self.environment)
        if self._factory is None:
            return ""

        reset = getattr(self.environment, "reset", None)
        if not callable(reset):
            hint = "add `def reset(self, **row)`"
            raise ConfigError("environment", f"`{self._args.environment}` has no method `reset`", hint=hint)
        observation = await self._require("`reset`", partial(reset, **_select_arguments(reset, columns)))
        return "" if observation is None else _read_text("`reset`", observation)

    async def call_tool(self, name: str, arguments: Mapping[str, Any]) -> tuple[str, bool]:
        """The text that goes back to the model, and whether it reports an error."""
        error = None
        result = None
        if name not in self.tools:
            error = f"there is no tool `{name}`; the tools: {', '.join(self.tools)}"
        else:
            # The transcript keeps the arguments, and the tool may change them.
            call = partial(self.tools[name], **deepcopy(arguments))
            try:
                result = await self._call(f"the tool `{name}`", call, self._args.tool_timeout_s)
            except CallError as raised:
                error = str(raised)

        if error is not None:
            result = json.dumps({"error": error}, ensure_ascii=False)
        text = _read_text(f"the tool `{name}`", result)
        # An unknown name or argument is the model's mistake, and says nothing about the tool.
        if error is None or (name in self.tools and _accepts(self.tools[name], arguments)):
            self._record_outcome(name, arguments, text, error)
        return truncate_result(text, self._args.max_tool_result_length), error is not None

    def _record_outcome(self, name: str, arguments: Mapping[str, object], text: str, error: str | None) -> None:
        """Raises BrokenEnvironmentError if the tool needs the main thread."""
        # Many tools catch every exception, and return its text. A page that a search has found may quote one too.
        remedy = explain_thread_error(error or text[-CAUGHT_ERROR_LENGTH:])
        if explain_thread_error(str(arguments)):  # the tool repeats the model's words
            remedy = None
        if error is None and remedy is None:
            self.tool_outcomes[name] = None
            return

        failure = redact_urls(error or text)[:MAX_ERROR_LENGTH]
        if remedy:
            failure += f"; {remedy}"
        self.tool_outcomes.setdefault(name, failure)
        if remedy:
            raise BrokenEnvironmentError("error", f"the tool `{name}` failed with {failure}")

    async def score(self, what: str, function: Callable[[], Any]) -> float | None:
        """The reward that `function` returns; None if it does not apply."""
        value = await self._require(what, function)
        if value is None:
            return None
        try:
            reward = math.nan if isinstance(value, str) else float(value)
        except (TypeError, ValueError, RuntimeError):
            reward = math.nan
        if not math.isfinite(reward):
            raise BrokenEnvironmentError("error", f"{what} returned {value!r:.80}, not a finite number or None")
        return reward

    async def close(self) -> None:
        """Closes the environment, even if this task is cancelled meanwhile. A failure is only logged."""
        task = asyncio.ensure_future(self._close())
        is_cancelled = False
        while not task.done():
            try:
                await asyncio.shield(task)
            except asyncio.CancelledError:
                is_cancelled = True
        if is_cancelled:
            raise asyncio.CancelledError

    async def _close(self) -> None:
        """On the episode's thread, after a call that is under way. Only beside one that hangs, which it may end."""
        try:
            if self._factory is not None and not self._has_timed_out:
                await self._call_close(self._caller)
            if self.environment is None:  # if its constructor hangs and returns later
                self._caller.submit(self._close_environment)
            elif not self._closing.locked():
                with closing(Caller()) as other:
                    await self._call_close(other)
        finally:
            self._caller.close()

    async def _call_close(self, caller: Caller) -> None:
        try:
            await caller.call(self._close_environment, self._args.tool_timeout_s)
        except CallError as error:
            logger.warning(f"the environment's `close` raised {error}")
        except DeadlineError:
            logger.warning(f"the environment is not closed after {self._args.tool_timeout_s:g} s")

    def _make_environment(self) -> None:
        assert self._factory is not None
        self.environment = self._factory()

    def _close_environment(self) -> object:
        if self.environment is None or not self._closing.acquire(blocking=False):
            return None
        close = find_close(self.environment)
        return close() if close else None

    async def _require(self, what: str, function: Callable[[], Any]) -> Any:
        try:
            return await self._call(what, function, math.inf)
        except CallError as error:
            failure = f"{what} raised {error}"
            if remedy := explain_thread_error(failure):
                failure += f"; {remedy}"
            raise BrokenEnvironmentError("error", failure) from None

    async def _call(self, what: str, function: Callable[[], Any], timeout_s: float) -> Any:
        remaining_s = self._args.episode_timeout_s - self._caller.elapsed_s
        try:
            return await self._caller.call(function, min(timeout_s, remaining_s))
        except DeadlineError:
            self._has_timed_out = True
            field = "tool_timeout_s" if timeout_s <= remaining_s else "episode_timeout_s"
            found = f"{what} did not return within `{field}`, {getattr(self._args, field):g} s"
            raise BrokenEnvironmentError("timeout", found) from None


def _accepts(function: Function, arguments: Mapping[str, object]) -> bool:
    try:
        inspect.signature(function).bind(**arguments)
    except TypeError:
        return False
    return True


def _select_arguments(function: Function, columns: Mapping[str, Any]) -> dict[str, Any]:
    """Copies of the columns that `function` takes: all episodes of a prompt get the same row."""
    parameters = inspect.signature(function).parameters
    takes_all = any(parameter.kind is inspect.Parameter.VAR_KEYWORD for parameter in parameters.values())
    return {name: deepcopy(value) for name, value in columns.items() if takes_all or name in parameters}


def _read_text(what: str, result: object) -> str:
    try:
        return to_text(result)
    except Exception as error:  # `__str__` is user code too
        raise BrokenEnvironmentError("error", f"{what} {error}") from None


# Calls the user's code of one episode, with deadlines.
#
# Each episode has a thread, as a database connection or a browser belongs to the thread that made it. Coroutines run on
# one event loop for the whole process, as an async client belongs to its loop. So code that blocks cannot stop
# sampling.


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
