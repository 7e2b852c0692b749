"""ASHA rungs: the optimizer steps at which a trial is evaluated, checkpointed and possibly stopped."""

from __future__ import annotations

from lmray.config.search import SchedulerConfig


def get_next_rung(scheduler: SchedulerConfig, step: int) -> int:
    rung = scheduler.grace_steps
    while rung <= step:
        rung *= scheduler.reduction_factor
    return rung


def is_rung(scheduler: SchedulerConfig, step: int) -> bool:
    return get_next_rung(scheduler, step - 1) == step
