"""Stop requests within a step, triggered at a given interrupt check instead of at a time."""

from __future__ import annotations

import itertools
from collections.abc import Callable

from lmray.common.heartbeat import HEARTBEAT
from lmray.train.guards import interrupts


def check_interrupts_always() -> None:
    """Makes this process check for interrupts at every opportunity, in every step."""
    interrupts.FIRST_POLL_S = interrupts.POLL_INTERVAL_S = 0.0
    HEARTBEAT.step = 0


def stop_within_step(step: int, check: int, activity: str = "") -> Callable[[], bool]:
    """A stop predicate that is true from check number `check` on, counting those in `step` during `activity`."""
    checks = itertools.count(1)
    return lambda: HEARTBEAT.step == step and activity in HEARTBEAT.activity and next(checks) >= check
