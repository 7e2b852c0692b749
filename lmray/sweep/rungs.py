"""ASHA rungs: the optimizer steps at which a trial is evaluated, checkpointed and possibly stopped."""

from __future__ import annotations

from lmray.config.search import Scheduler


def rung_after(scheduler: Scheduler, step: int) -> int:
    """The first rung after `step`."""
    rung = scheduler.grace_steps
    while rung <= step:
        rung *= scheduler.reduction_factor
    return rung


def is_rung(scheduler: Scheduler, step: int) -> bool:
    return rung_after(scheduler, step - 1) == step
