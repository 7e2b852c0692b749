"""Which values the next trial gets: a function of the trials there are, so that a sweep goes on from its folder alone.

Optuna's samplers see every trial again each time, in the space as it is now: a sweep may have been given a wider one.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Mapping, Sequence
from typing import Any

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution, FloatDistribution, IntDistribution
from optuna.importance import get_param_importances
from optuna.samplers import BaseSampler, RandomSampler, TPESampler
from optuna.study import StudyDirection
from optuna.trial import FrozenTrial, TrialState, create_trial
from scipy.stats.qmc import Halton

from lmray.config.search import Space
from lmray.job import SweepJob
from lmray.job.space import combinations_of, every, is_varied, value_of
from lmray.sweep.pareto import costs, excess
from lmray.sweep.record import Trial

TRIES = 32
"""Draws before a combination that was tried already is taken for the last one."""
PARTS = ("objectives", "constraints")
MIN_FOR_IMPORTANCE = 4
"""Trials that finished, with fewer of which nothing can be said."""


def next_values(job: SweepJob, trials: Sequence[Trial]) -> dict[str, Any] | None:
    """Values that no trial has had. None where there are none left."""
    if not trials:
        return _first_values(job)
    fixed = next_of_grid(job, trials)
    if fixed is None or len(fixed) == len(job.space):
        return fixed
    job = _known_so_far(job, trials)
    tried, known = [dict(one.values) for one in trials], _study(job, trials)
    spreads = job.search.name == "optuna" and len(trials) < _start(job)
    for attempt in range(TRIES):
        if spreads:
            values = _spread(job, fixed, len(trials) + attempt)
        else:
            values = _drawn(job, fixed, known, _sampler(job, len(trials) * TRIES + attempt))
        if values not in tried:
            return values
    return next((one for one in combinations_of(job.job, job.space) or () if one not in tried), None)


def importances(job: SweepJob, trials: Sequence[Trial]) -> dict[str, dict[str, float]]:
    """By objective, what share of its differences each key explains (fANOVA), the most first; empty where too few
    trials finished, or all are alike."""
    done = [one for one in trials if one.state == "finished" and costs(job, one) is not None]
    keys = [key for key in job.space if len({repr(value_of(job.job, key, one.values)) for one in done}) > 1]
    if len(done) < MIN_FOR_IMPORTANCE or not keys:
        return {}
    found = {}
    for place, name in enumerate(job.objectives):
        values = [(costs(job, one) or ())[place] for one in done]
        if len(set(values)) < 2:
            continue
        study = optuna.create_study(sampler=RandomSampler(seed=0))
        study.add_trials([_known(job, one, keys, [value]) for one, value in zip(done, values, strict=True)])
        found[name] = get_param_importances(study, params=keys)
    return found


def next_of_grid(job: SweepJob, trials: Sequence[Trial]) -> dict[str, Any] | None:
    """Of the keys that are to be tried in every combination the one that fewest trials had, which may be empty; None
    where all keys are such, and every combination was."""
    grid = {key: one.values or () for key, one in job.space.items() if one.grid}
    if not grid:
        return {}
    had = [{key: value for key, value in one.values.items() if key in grid} for one in trials]
    # Shuffled: along an order in which trials get better, a scheduler would stop none.
    combinations = list(every(job.job, job.space, grid))
    random.Random(job.search.seed).shuffle(combinations)
    found = min(combinations, key=had.count)
    return None if found in had and len(grid) == len(job.space) else found


def _first_values(job: SweepJob) -> dict[str, Any]:
    """The job's own values, for each key whose space holds it."""
    points, values = Halton(len(job.space), scramble=True, rng=job.search.seed).random(1)[0], dict[str, Any]()
    for (key, space), point in zip(job.space.items(), points, strict=True):
        if is_varied(job.job, space, values):
            own = value_of(job.job, key, {})
            values[key] = space.nearest(own) if space.contains(own) else _at(space, float(point))
    return values


def _known_so_far(job: SweepJob, trials: Sequence[Trial]) -> SweepJob:
    """`job` without the metrics that are measured after all trials: nothing can be learnt of them before."""
    done = [one.metrics for one in trials if one.state == "finished"]
    there = {name for name in (*job.objectives, *job.constraints) if all(name in one for one in done)}
    parts = {part: {name: one for name, one in getattr(job, part).items() if name in there} for part in PARTS}
    return job.model_copy(update=parts if parts["objectives"] else {})


def _start(job: SweepJob) -> int:
    """Trials before there is something to learn from; optuna's own 10 would be most of a short sweep."""
    return min(10, max(3, job.num_trials // 3))


def _spread(job: SweepJob, fixed: Mapping[str, Any], place: int) -> dict[str, Any]:
    """The values at a place of a sequence that fills the space evenly (Halton's): a few drawn at random leave holes."""
    points = Halton(len(job.space), scramble=True, rng=job.search.seed).random(place + 1)[place]
    values = dict[str, Any]()
    for (key, space), point in zip(job.space.items(), points, strict=True):
        if key in fixed:
            values[key] = fixed[key]
        elif not space.grid and is_varied(job.job, space, values):
            values[key] = _at(space, float(point))
    return values


def _at(space: Space, point: float) -> Any:
    """The value of `space` at a place between 0 and 1."""
    if space.values is not None and space.loginteger is None:
        return space.values[int(point * len(space.values))]
    low, high = space.bounds or (0.0, 0.0)
    if space.loguniform or space.loginteger:
        found = low * (high / low) ** point
        return round(found) if space.loginteger else round(found, 12)
    return _value(space, low + point * (high - low))


def _drawn(
    job: SweepJob, fixed: Mapping[str, Any], known: Sequence[FrozenTrial], sampler: BaseSampler
) -> dict[str, Any]:
    study = optuna.create_study(directions=[StudyDirection.MINIMIZE] * len(job.objectives), sampler=sampler)
    study.add_trials(known)
    asked, values = study.ask(), dict[str, Any]()
    for key, space in job.space.items():
        if key in fixed:
            values[key] = fixed[key]
        elif not space.grid and is_varied(job.job, space, values):
            values[key] = _value(space, _asked(asked, key, _distribution(space)))
    return values


def _asked(trial: optuna.Trial, key: str, distribution: BaseDistribution) -> Any:
    if isinstance(distribution, CategoricalDistribution):
        return trial.suggest_categorical(key, distribution.choices)
    how = {name: getattr(distribution, name) for name in ("low", "high", "step", "log")}
    return (
        trial.suggest_int(key, **how) if isinstance(distribution, IntDistribution) else trial.suggest_float(key, **how)
    )


def _sampler(job: SweepJob, draw: int) -> BaseSampler:
    """With a seed of its own for every draw, so that a sweep that goes on draws what it would have."""
    seed = (job.search.seed * 1_000_003 + draw) % 2**32
    if job.search.name == "random":
        return RandomSampler(seed=seed)
    return TPESampler(seed=seed, n_startup_trials=0)


def _study(job: SweepJob, trials: Sequence[Trial]) -> list[FrozenTrial]:
    """What the sampler learns from. A trial that failed, ran out of memory, breaks a constraint or is not known yet
    counts as the worst there is: what is like it is left for later."""
    good = [found for one in trials if (found := costs(job, one)) is not None and one.state == "finished"]
    worst = [max(values) for values in zip(*good, strict=True)]
    known = []
    for one in trials:
        if job.stops_early and one.state == "stopped":
            known.append(_known(job, one, [*job.space], None))
        elif one.state == "finished" and (found := costs(job, one)) is not None and not excess(job, one):
            known.append(_known(job, one, [*job.space], found))
        elif worst:
            known.append(_known(job, one, [*job.space], worst))
    return known


def _known(job: SweepJob, trial: Trial, keys: Sequence[str], values: Sequence[float] | None) -> FrozenTrial:
    """`trial` as Optuna knows it; without `values` one that was left half way."""
    distributions, params = dict[str, BaseDistribution](), dict[str, Any]()
    for key in keys:
        place = _place(job.space[key], value_of(job.job, key, trial.values))
        if place is not None:
            distributions[key], params[key] = _distribution(job.space[key]), place
    sign = -1.0 if "max" in job.objectives.values() else 1.0
    return create_trial(
        state=TrialState.PRUNED if values is None else TrialState.COMPLETE,
        params=params,
        distributions=distributions,
        values=values,
        intermediate_values={step: sign * loss for step, loss in trial.losses.items()} if values is None else None,
    )


def _distribution(space: Space) -> BaseDistribution:
    """Of a list the place in it: values may be lists, which a sampler cannot compare. Numbers in order have one."""
    if space.choice is not None:
        numbers = [value for value in space.choice if isinstance(value, int | float) and not isinstance(value, bool)]
        if len(numbers) == len(space.choice) > 1 and numbers == sorted(set(numbers)):
            return IntDistribution(0, len(numbers) - 1)
        return CategoricalDistribution(range(len(space.choice)))
    if space.integer or space.loginteger:
        low, high = space.integer or space.loginteger or (0, 0)
        high = space.nearest(high)  # Optuna warns of an end that is no step
        return IntDistribution(low, high, log=space.loginteger is not None, step=int(space.step or 1))
    low, high = space.uniform or space.loguniform or (0.0, 0.0)
    return FloatDistribution(
        low, space.nearest(high) if space.step else high, log=space.loguniform is not None, step=space.step
    )


def _value(space: Space, drawn: Any) -> Any:
    if space.choice is not None:
        return space.choice[drawn]
    return int(drawn) if space.integer or space.loginteger else round(float(drawn), 12)


def _place(space: Space, value: Any) -> Any:
    """`value` as `_distribution` has it; None where that does not hold it."""
    if not space.contains(value):
        return None
    return space.choice.index(value) if space.choice is not None else value


logging.getLogger("optuna").setLevel(logging.ERROR)  # which tells of every study that is made
