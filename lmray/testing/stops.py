"""Runs that are asked to stop within a step, at a look that a test names instead of a time."""

from __future__ import annotations

import itertools
from collections.abc import Callable

from lmray.heartbeat import PULSE
from lmray.train import interrupts


def look_everywhere() -> None:
    """From now on this process looks at every place, in every step."""
    interrupts.FIRST_LOOK_S = interrupts.LOOK_S = 0.0
    PULSE.step = 0


def within(step: int, look: int, doing: str = "") -> Callable[[], bool]:
    """True from the look number `look` on that is made in `step` while the run is `doing` something."""
    made = itertools.count(1)
    return lambda: PULSE.step == step and doing in PULSE.doing and next(made) >= look
