"""ASHA rungs: the optimizer steps at which a trial is evaluated, checkpointed and possibly stopped."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.config.search import SchedulerConfig
from lmray.errors import LmrayError
from lmray.job import SweepJob, TrainJob
from lmray.job.best_metric import find_obstacle, find_task
from lmray.job.space import value_of, with_values
from lmray.job.sweep import BEST_METRIC_KEY


def get_next_rung(scheduler: SchedulerConfig, step: int) -> int:
    rung = scheduler.grace_steps
    while rung <= step:
        rung *= scheduler.reduction_factor
    return rung


def is_rung(scheduler: SchedulerConfig, step: int) -> bool:
    return get_next_rung(scheduler, step - 1) == step


def explain_no_rungs(job: SweepJob) -> str | None:
    """Says why no trial can stop early. None if trials can stop early, or if the sweep has no scheduler."""
    if job.stops_early or job.scheduler.name == "none":
        return None
    if job.search_fraction is not None:
        return "with `search_fraction`, every trial runs its complete schedule"
    others = [name for name in job.objectives if name not in job.size_metrics]
    if len(others) != 1 or find_task(job.job, others[0]) is None:
        return "it needs one validation metric or one task's score as an objective, alone or beside sizes"
    if BEST_METRIC_KEY in job.space:
        return f"`space` varies `{BEST_METRIC_KEY}`"

    found = f"{others[0]} is known only at a trial's end"
    if (obstacle := find_obstacle(job.job, others[0])) is not None:
        return f"{found}: {obstacle}"
    return f"{found}; in a new sweep, `job.{BEST_METRIC_KEY}={others[0]}` scores it at each rung"


def count_steps_to_size(job: TrainJob, values: Mapping[str, Any]) -> int:
    """Counts the steps until the trial with `values` has its final size. Earlier losses measure a larger model."""
    from lmray.train.planning.schedule import count_steps

    if not job.method.prunes and value_of(job, "method.name", values) == job.method.name:
        return 0
    try:
        trial = with_values(job, values)
        return trial.method.count_steps_to_budget(count_steps(trial)) if trial.method.trains_under_masks else 0
    except LmrayError:  # the trial itself will fail with this error
        return 0
