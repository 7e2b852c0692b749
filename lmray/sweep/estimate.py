"""What a sweep will take, before it takes a worker."""

from __future__ import annotations

import math
from itertools import islice
from typing import Any

from lmray.config.search import Scheduler, Space
from lmray.job import SweepJob
from lmray.job.space import every, with_values
from lmray.resources.hardware import Machine
from lmray.sweep.jobs import job_of
from lmray.sweep.rungs import rung_after
from lmray.train.planning.plan import make_plan

MOST_PLANS = 8


def largest_trial(job: SweepJob, machines: tuple[Machine, ...] = ()) -> dict[str, Any]:
    """Values of the trial that takes most memory, as far as plans tell: numbers take most where they are largest, and
    of other values the first few combinations are planned."""
    ends = {key: _largest(space) for key, space in job.space.items()}
    found = list(islice(every(job.job, job.space, ends), MOST_PLANS))
    if len(found) == 1:
        return found[0]
    plans = [make_plan(with_values(job_of(job), values), machines=machines) for values in found]
    return found[max(range(len(found)), key=lambda place: plans[place].memory_bytes["total"])]


def _largest(space: Space) -> list[Any]:
    corners = space.corners
    is_number = all(isinstance(value, int | float) and not isinstance(value, bool) for value in corners)
    return [max(corners)] if is_number else list(corners)


def steps_of_all(trials: int, steps: int, scheduler: Scheduler | None) -> float:
    """Optimizer steps of so many trials of so many steps, where `scheduler` leaves some early, None where none does."""
    if scheduler is None:
        return float(trials * steps)
    done, total, left = 0, 0.0, float(trials)
    while done < steps:
        rung = min(steps, rung_after(scheduler, done))
        total += left * (rung - done)
        factor = scheduler.reduction_factor if scheduler.name == "asha" else 2
        # Early arrivals meet few rivals, so more than one in `factor` continue.
        done, left = rung, min(left, max(1.0, left / factor + math.log(left) * (1 - 1 / factor)))
    return total
