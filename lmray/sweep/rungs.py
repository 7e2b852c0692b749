"""ASHA rungs: the optimizer steps at which a trial is evaluated, checkpointed and possibly stopped."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.config.search import SchedulerConfig
from lmray.errors import LmrayError
from lmray.job import TrainJob
from lmray.job.space import value_of, with_values


def get_next_rung(scheduler: SchedulerConfig, step: int) -> int:
    rung = scheduler.grace_steps
    while rung <= step:
        rung *= scheduler.reduction_factor
    return rung


def is_rung(scheduler: SchedulerConfig, step: int) -> bool:
    return get_next_rung(scheduler, step - 1) == step


def count_steps_to_size(job: TrainJob, values: Mapping[str, Any]) -> int:
    """The steps after which the trial with `values` has its final size. Before, its loss is a larger model's."""
    from lmray.train.planning.schedule import count_steps

    if not job.method.prunes and value_of(job, "method.name", values) == job.method.name:
        return 0
    try:
        trial = with_values(job, values)
        return trial.method.count_steps_to_budget(count_steps(trial)) if trial.method.trains_under_masks else 0
    except LmrayError:  # the trial fails with it
        return 0
