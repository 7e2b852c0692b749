"""Which trials are good, and which of them is kept. Pure functions of what the trials measured."""

from __future__ import annotations

import math
from collections.abc import Sequence

from lmray.job import SweepJob
from lmray.sweep.record import Trial


def costs(job: SweepJob, trial: Trial) -> tuple[float, ...] | None:
    """The trial's objectives in their order, less always better; None where one was not measured."""
    found = [trial.metrics.get(name) for name in job.objectives]
    if any(value is None or not math.isfinite(value) for value in found):
        return None
    signs = [1.0 if mode == "min" else -1.0 for mode in job.objectives.values()]
    return tuple(sign * float(value or 0.0) for sign, value in zip(signs, found, strict=True))


def excess(job: SweepJob, trial: Trial) -> float:
    """By how much the trial breaks the constraints, in parts of what they allow, added up; 0 where it keeps to all."""
    total = 0.0
    for bound in job.bounds:
        value = trial.metrics.get(bound.metric)
        if value is None:
            return math.inf
        if not bound.holds(value):
            total += abs(value - bound.number) / (abs(bound.number) or 1.0) or math.ulp(1.0)
    return total


def eligible(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """Those that finished, were measured and keep to the constraints."""
    return [one for one in trials if one.state == "finished" and costs(job, one) is not None and not excess(job, one)]


def nearest(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    """Of those that finished, the one that breaks the constraints least."""
    return min((one for one in trials if one.state == "finished"), key=lambda one: excess(job, one), default=None)


def front(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The eligible trials that no other one is better than in one objective without being worse in another, the best
    in the first objective first; of equal ones the first."""
    found = {one.id: costs(job, one) or () for one in eligible(job, trials)}

    def is_beaten(own: tuple[float, ...], place: int) -> bool:
        for other, (_, one) in enumerate(found.items()):
            no_worse = all(there <= here for there, here in zip(one, own, strict=True))
            if no_worse and (one != own or other < place):
                return True
        return False

    left = {name for place, (name, own) in enumerate(found.items()) if not is_beaten(own, place)}
    return sorted((one for one in trials if one.id in left), key=lambda one: found[one.id])


def picked(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    """The trial of the front that `job.pick` keeps; None where no trial is eligible."""
    good = front(job, trials)
    if len(good) < 2:
        return good[0] if good else None
    found: dict[str, tuple[float, ...]] = {one.id: costs(job, one) or () for one in good}
    if job.pick.within is not None:
        best = found[good[0].id][0]
        close = [one for one in good if found[one.id][0] <= best + job.pick.within * abs(best)]
        return min(close, key=lambda one: (*found[one.id][1:], found[one.id][0]))
    lows = [min(values) for values in zip(*found.values(), strict=True)]
    highs = [max(values) for values in zip(*found.values(), strict=True)]
    weights = [job.pick.weights.get(name, 0.0) for name in job.objectives] if job.pick.weights else None

    def distance(one: Trial) -> float:
        parts = [
            (value - low) / (high - low or 1.0) for value, low, high in zip(found[one.id], lows, highs, strict=True)
        ]
        if weights is None:
            return math.hypot(*parts)
        return sum(weight * part for weight, part in zip(weights, parts, strict=True))

    return min(good, key=distance)


def ranked(job: SweepJob, trials: Sequence[Trial]) -> tuple[Trial, ...]:
    """Best first: the one that is kept, the front, other finished ones by the first objective, those that were left by
    how far they came, then the rest."""
    best, good = picked(job, trials), [one.id for one in front(job, trials)]
    states = ("finished", "stopped", "unfinished", "oom", "failed")

    def order(one: Trial) -> tuple:
        values = costs(job, one) or (math.inf,)
        place = good.index(one.id) if one.id in good else len(good)
        far = 0 if one.state == "finished" else -one.step
        return (one is not best, states.index(one.state), place, excess(job, one) > 0, far, values, one.id)

    return tuple(sorted(trials, key=order))
