"""Estimates a sweep's memory and total steps before it starts."""

from __future__ import annotations

import math
from itertools import islice
from typing import Any

from lmray.config.search import SchedulerConfig, Space
from lmray.job import SweepJob
from lmray.job.space import enumerate_combinations, with_values
from lmray.resources.hardware import Machine
from lmray.sweep.jobs import get_train_job
from lmray.sweep.rungs import get_next_rung
from lmray.train.planning.plan import make_plan

MAX_PLANS = 8


def find_largest_trial(job: SweepJob, machines: tuple[Machine, ...] = ()) -> dict[str, Any]:
    """The values of the trial that needs the most memory. Numeric hyperparameters are taken at their maximum; of the
    others, the first few combinations are planned and compared."""
    ends = {key: _list_largest_values(space) for key, space in job.space.items()}
    candidates = list(islice(enumerate_combinations(job.job, job.space, ends), MAX_PLANS))
    if len(candidates) == 1:
        return candidates[0]
    plans = [make_plan(with_values(get_train_job(job), values), machines=machines) for values in candidates]
    return candidates[max(range(len(candidates)), key=lambda index: plans[index].memory_bytes["total"])]


def _list_largest_values(space: Space) -> list[Any]:
    corners = space.corners
    is_number = all(isinstance(value, int | float) and not isinstance(value, bool) for value in corners)
    return [max(corners)] if is_number else list(corners)


def estimate_total_steps(trials: int, steps: int, scheduler: SchedulerConfig | None) -> float:
    """The expected total optimizer steps of `trials` trials of `steps` steps, with early stopping by `scheduler`."""
    if scheduler is None:
        return float(trials * steps)
    done = 0
    total = 0.0
    surviving = float(trials)
    while done < steps:
        rung = min(steps, get_next_rung(scheduler, done))
        total += surviving * (rung - done)
        factor = scheduler.reduction_factor if scheduler.name == "asha" else 2
        # Early trials have few competitors, so more than one in `factor` are promoted.
        done = rung
        surviving = min(surviving, max(1.0, surviving / factor + math.log(surviving) * (1 - 1 / factor)))
    return total
