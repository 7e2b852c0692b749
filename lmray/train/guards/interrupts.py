"""Checks for a stop signal within long steps. Weights and optimizer state change only in the update, so a step in
progress can be aborted and the previous one saved.

A step can be aborted at abort points, which all ranks pass in the same order: between micro-batches, and at each
decoder layer in the forward and the backward pass. Polling at every point would be slow, so rank 0 measures their rate
and schedules the next poll half a second ahead. The result of one poll is broadcast asynchronously and read at the
next, so no rank blocks. Steps that end before the first poll are never aborted.

A poll is a collective, so the ranks must pass equally many points, or they hang. Where a rank's rows may decide how
often it runs a layer, `fixed_abort_points` sees to that.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from lmray.context import RunContext, StopSignal
from lmray.torch_internals import get_current_call, replace_calls

FIRST_POLL_S = 2.0
"""Time from the start of a step to the first poll. Shorter steps are not worth aborting."""
POLL_INTERVAL_S = 0.5
STOP_SIGNALS: Sequence[StopSignal] = ("continue", "save", "stop")
"""The signals, in order of increasing priority."""


class StepAbortedError(Exception):
    """Aborts the step in progress, at the same abort point on all ranks. The weights are those from before the step."""

    def __init__(self, signal: StopSignal):
        super().__init__(signal)
        self.signal = signal


class InterruptCheck:
    """One rank's polling state. `has_unsaved_step`: whether the last completed step is in no checkpoint yet, the same
    on all ranks. `can_retry_step`: whether an aborted step can be repeated. `save_interval_s`: see
    `is_save_overdue`. `clock` is for tests."""

    def __init__(
        self,
        ctx: RunContext,
        *,
        has_unsaved_step: Callable[[], bool],
        can_retry_step: bool = True,
        save_interval_s: float | None = None,
        clock: Callable[[], float] = time.monotonic,
    ):
        self._ctx = ctx
        self._clock = clock
        self._has_unsaved_step = has_unsaved_step
        self._can_retry_step = can_retry_step
        # The abort points and the duration of the last step. Like the signals, they matter on rank 0 only.
        self._num_points = 0
        self._step_s = 0.0
        self._signal: StopSignal = "continue"
        self._polled: StopSignal = "continue"
        """The highest-priority signal polled since the last `sync_stop_signal`."""
        self._num_passed = 0
        self._next_poll = 0
        self._started = clock()
        self._pending: Callable[[], int] | None = None
        self._save_interval_s = save_interval_s or math.inf
        self._saved_at = self._started
        self.is_save_overdue = False
        """Whether the interval since the last save had passed when this step began, by rank 0's clock."""

    def sync_stop_signal(self) -> StopSignal:
        """Returns rank 0's stop signal on all ranks, and restarts the count of abort points. Raises StepAbortedError if
        the signal calls for a stop or a save, and the next step would be long. Collective."""

        def poll() -> tuple[StopSignal, int, bool, bool]:
            signal = _max_signal(self._polled, self._ctx.local_stop_signal())
            first = int(FIRST_POLL_S * self._num_points / max(self._step_s, 1e-9))
            is_overdue = self._clock() - self._saved_at >= self._save_interval_s
            return signal, max(1, first), self._step_s > FIRST_POLL_S, is_overdue

        self._signal, self._next_poll, is_long, self.is_save_overdue = self._ctx.broadcast_from_rank0(poll)
        self._polled = "continue"
        self._num_passed = 0
        self._pending = None
        self._started = self._clock()
        if is_long and self._should_abort(self._signal):
            raise StepAbortedError(self._signal)
        return self._signal

    def record_step(self) -> None:
        """Records the abort points and the time since the last `sync_stop_signal` as those of one step."""
        self._num_points = self._num_passed
        self._step_s = self._clock() - self._started

    def record_save(self) -> None:
        self._saved_at = self._clock()
        self.is_save_overdue = False

    def check(self) -> None:
        """An abort point. Raises StepAbortedError if the run must stop, or save its last step before a preemption."""
        self._num_passed += 1
        if self._num_passed != self._next_poll:
            return
        num_points = max(1, self._next_poll // 4)  # the first poll comes after four poll intervals
        signal = 0
        if self._pending is not None:
            num_points, signal = divmod(self._pending(), len(STOP_SIGNALS))
        if self._should_abort(STOP_SIGNALS[signal]) and (self._can_retry_step or STOP_SIGNALS[signal] == "stop"):
            self._polled = "continue"
            raise StepAbortedError(STOP_SIGNALS[signal])
        self._next_poll += num_points
        self._pending = self._ctx.broadcast_async(self._poll)

    def _should_abort(self, signal: StopSignal) -> bool:
        return signal == "stop" or (signal == "save" and self._has_unsaved_step())

    def _poll(self) -> int:
        """Polls the signal. Encodes it in one integer with the number of abort points between the next two polls."""
        seconds = self._clock() - self._started
        signal = self._signal
        if seconds < FIRST_POLL_S / 2:
            signal = "continue"
        else:
            self._polled = _max_signal(self._polled, self._ctx.local_stop_signal())
            signal = _max_signal(signal, self._polled)
        # A rate measured over only a few points is unreliable.
        num_points = min(self._num_passed, int(POLL_INTERVAL_S * self._num_passed / max(seconds, 1e-9)))
        return max(1, num_points) * len(STOP_SIGNALS) + STOP_SIGNALS.index(signal)


def _max_signal(*signals: StopSignal) -> StopSignal:
    return max(signals, key=STOP_SIGNALS.index)


@contextmanager
def layer_abort_points(layers: Sequence[Any], check: Callable[[], None] | None) -> Iterator[None]:
    """Within the block, calls `check` before each of `layers`, and when the gradient of its input is ready, which may
    be after the block. The calls stay outside compiled code."""
    if check is None:
        yield
        return
    with replace_calls(layers, [_with_check(get_current_call(layer), check) for layer in layers]):
        yield


def _with_check(call: Callable[..., Any], check: Callable[[], None]) -> Callable[..., Any]:
    def wrapper(*args: object, **kwargs: object) -> Any:
        check()
        _hook_input(args, kwargs, check)
        return call(*args, **kwargs)

    return wrapper


@contextmanager
def fixed_abort_points(layers: Sequence[Any], check: Callable[[], None] | None) -> Iterator[None]:
    """Like `layer_abort_points`, but the number of calls does not depend on what runs within the block: one for each of
    `layers`, and a second one if gradients are enabled. Only a layer's first forward and backward pass have a point,
    and the end of the block makes up for those that are missing. The block must not hold a collective that some ranks
    reach after more layers than others."""
    if check is None:
        yield
        return

    # The indices of the layers that still lack their point.
    forward = set(range(len(layers)))
    backward = set(forward) if torch.is_grad_enabled() else set[int]()

    def with_check(index: int, call: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*args: object, **kwargs: object) -> Any:
            if index in forward:
                forward.remove(index)
                check()
            if index in backward and torch.is_grad_enabled() and _hook_input(args, kwargs, check):
                backward.remove(index)
            return call(*args, **kwargs)

        return wrapper

    with replace_calls(layers, [with_check(index, get_current_call(layer)) for index, layer in enumerate(layers)]):
        yield
    for _ in range(len(forward) + len(backward)):
        check()


def _hook_input(args: Sequence[object], kwargs: Mapping[str, object], check: Callable[[], None]) -> bool:
    """Has `check` called when the gradient of a layer's input is ready. Returns whether that input gets a gradient."""
    hidden = args[0] if args else kwargs.get("hidden_states")
    if not isinstance(hidden, torch.Tensor) or not hidden.requires_grad:
        return False
    hidden.register_hook(lambda _: check())
    return True


def throttle(poll: Callable[[], None], *, clock: Callable[[], float] = time.monotonic) -> Callable[[], None]:
    """A function that calls `poll` at most every few seconds, for abort points that one rank passes alone."""
    last = clock()

    def check() -> None:
        nonlocal last
        if clock() - last >= FIRST_POLL_S:
            last = clock()
            poll()

    return check
