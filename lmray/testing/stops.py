"""Stop requests within a step, triggered at a given interrupt check instead of at a time."""

from __future__ import annotations

import itertools
from collections.abc import Callable

from lmray.heartbeat import PULSE
from lmray.train import interrupts


def look_everywhere() -> None:
    """Makes this process check for interrupts at every opportunity, in every step."""
    interrupts.FIRST_LOOK_S = interrupts.LOOK_S = 0.0
    PULSE.step = 0


def within(step: int, look: int, doing: str = "") -> Callable[[], bool]:
    """A stop predicate that is true from check number `check` on, counting those in `step` during `activity`."""
    checks = itertools.count(1)
    return lambda: PULSE.step == step and doing in PULSE.doing and next(checks) >= look
