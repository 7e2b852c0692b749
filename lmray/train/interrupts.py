"""Whether a run is to stop, asked for within long steps: weights and optimizer do not change between two optimizer
steps, so one that has begun can be given up, and the one before it is there to be saved.

That is possible at places, which all ranks pass in the same order: between micro-batches, and at the model's decoder
layers, forwards and backwards. Looking at every place would cost, so rank 0 counts how fast they are passed and says
where the next look is, half a second away. What it finds at a look the ranks hear at the one after that: none waits
for another. Steps that are over before the first look are finished.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from lmray.context import RunContext, Wish

FIRST_LOOK_S = 2.0
"""After a step's begin. What takes less is not worth giving up."""
LOOK_S = 0.5
"""Between two looks."""
NEVER_S = 1e9
"""As the first look: every step is finished."""
WISHES: Sequence[Wish] = ("go on", "save", "stop")
"""The stronger ones last."""


class GivenUpError(Exception):
    """Ends a step that has begun, on all ranks at the same place. Everything is as it was before it."""

    def __init__(self, wish: Wish):
        super().__init__(wish)
        self.wish = wish


class Lookout:
    """One rank's. `unsaved`: whether the last finished step is in no checkpoint yet, the same on all ranks. `goes_on`:
    whether a step that is given up can be taken again. `clock` is for tests."""

    def __init__(
        self,
        ctx: RunContext,
        *,
        unsaved: Callable[[], bool],
        goes_on: bool = True,
        clock: Callable[[], float] = time.monotonic,
    ):
        self._ctx, self._unsaved, self._goes_on, self._clock = ctx, unsaved, goes_on, clock
        self._places, self._step_s = 0, 0.0
        """Of the last step. This, and what is wished, counts on rank 0 only."""
        self._wish: Wish = "go on"
        self._found: Wish = "go on"
        """Since the last call of `wish`."""
        self._passed, self._next, self._began = 0, 0, clock()
        self._told: Callable[[], int] | None = None

    def wish(self) -> Wish:
        """See `RunContext.wish`. Places are counted from here on. Raises GivenUpError where the last finished
        step is to be saved, or the run to stop, and the next step would take long."""

        def heard() -> tuple[Wish, int, bool]:
            first = int(FIRST_LOOK_S * self._places / max(self._step_s, 1e-9))
            return _stronger(self._found, self._ctx.heard()), max(1, first), self._step_s > FIRST_LOOK_S

        self._wish, self._next, long = self._ctx.agreed(heard)
        self._found, self._passed, self._told, self._began = "go on", 0, None, self._clock()
        if long and self._ends(self._wish):
            raise GivenUpError(self._wish)
        return self._wish

    def paced(self) -> None:
        """What was passed since the last wish were the places of one step."""
        self._places, self._step_s = self._passed, self._clock() - self._began

    def passes(self) -> None:
        """This rank is at a place. Raises GivenUpError where the run is to stop, or the last finished step to be saved
        before a machine goes."""
        self._passed += 1
        if self._passed != self._next:
            return
        places, wish = max(1, self._next // 4), 0  # a first look is as far away as four others
        if self._told is not None:
            places, wish = divmod(self._told(), len(WISHES))
        if self._ends(WISHES[wish]) and (self._goes_on or WISHES[wish] == "stop"):
            self._found = "go on"
            raise GivenUpError(WISHES[wish])
        self._next += places
        self._told = self._ctx.foretold(self._look)

    def _ends(self, wish: Wish) -> bool:
        return wish == "stop" or (wish == "save" and self._unsaved())

    def _look(self) -> int:
        """What is wished, and how many places there are between the next look and the one after it: a number."""
        seconds, wish = self._clock() - self._began, self._wish
        if seconds < FIRST_LOOK_S / 2:
            wish = "go on"
        else:
            self._found = _stronger(self._found, self._ctx.heard())
            wish = _stronger(wish, self._found)
        # A pace that was taken over a few places only says little.
        places = min(self._passed, int(LOOK_S * self._passed / max(seconds, 1e-9)))
        return max(1, places) * len(WISHES) + WISHES.index(wish)


def _stronger(one: Wish, other: Wish) -> Wish:
    return one if WISHES.index(one) > WISHES.index(other) else other


@contextmanager
def passing(layers: Sequence[Any], passes: Callable[[], None] | None) -> Iterator[None]:
    """Within the block `passes` is called where one of `layers` begins, and, also after the block, where the gradient
    of what it was given is known. Compiled layers run as they are: nothing of this is compiled with them."""
    if passes is None:
        yield
        return
    before = [layer._compiled_call_impl for layer in layers]
    for layer, compiled in zip(layers, before, strict=True):
        layer._compiled_call_impl = _telling(compiled or layer._call_impl, passes)
    try:
        yield
    finally:
        for layer, compiled in zip(layers, before, strict=True):
            layer._compiled_call_impl = compiled


def _telling(call: Callable[..., Any], passes: Callable[[], None]) -> Callable[..., Any]:
    def called(*args: Any, **given: Any) -> Any:
        passes()
        hidden = args[0] if args else given.get("hidden_states")
        if isinstance(hidden, torch.Tensor) and hidden.requires_grad:
            hidden.register_hook(lambda _: passes())
        return call(*args, **given)

    return called


def now_and_then(look: Callable[[], None], *, clock: Callable[[], float] = time.monotonic) -> Callable[[], None]:
    """For places that one rank passes alone: calls `look` at one of them, and not again for a while."""
    last = clock()

    def passes() -> None:
        nonlocal last
        if clock() - last >= FIRST_LOOK_S:
            last = clock()
            look()

    return passes
