"""Samples the next trial's values as a function of the existing trials, so that a sweep resumes from its folder alone.

Optuna's samplers are given all trials again for every sample, in the current search space, which may have been widened.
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
from lmray.errors import LmrayError
from lmray.job import SweepJob
from lmray.job.space import (
    MODEL_KEY,
    enumerate_combinations,
    find_own_value,
    is_own_value,
    is_varied,
    list_combinations,
    value_of,
    with_values,
)
from lmray.sweep.pareto import compute_violation, get_costs
from lmray.sweep.record import Trial
from lmray.sweep.staged import RATE, find_nearest, is_numeric, propose_staged
from lmray.sweep.trial_jobs import get_train_job

MAX_SAMPLES = 32
"""Number of samples drawn before the sampler gives up on finding an untried point."""
METRIC_FIELDS = ("objectives", "constraints")
MIN_FOR_IMPORTANCE = 4


def sample_next_values(job: SweepJob, trials: Sequence[Trial], *, num_seeded: int = 1) -> dict[str, Any] | None:
    """Values that no trial has tried; None if the search space is exhausted. The first `num_seeded` trials are the
    starting points of `staged`."""
    job = job.tuning_sweep
    if not trials:
        return get_first_values(job)
    fixed = get_next_grid_point(job, trials)
    if fixed is None or len(fixed) == len(job.space):
        return fixed
    job = _drop_late_metrics(job, trials)
    if job.search.name == "staged":
        start = get_first_values(job, fixed)
        earlier = [trial for trial in trials if all(trial.values.get(key) == value for key, value in fixed.items())]
        if _needs_own_rate(job, fixed, start):
            start[RATE] = _choose_first_rate(job, start, earlier)
        if not earlier:
            return start
        if (values := propose_staged(job, trials, start, num_seeded=num_seeded)) is not None:
            return values
    tried = [dict(trial.values) for trial in trials]
    history = _to_optuna_trials(job, trials)
    is_startup = job.search.name == "optuna" and len(trials) < _count_startup_trials(job)
    for attempt in range(MAX_SAMPLES):
        if is_startup:
            values = _sample_halton(job, fixed, len(trials) + attempt)
        else:
            values = _sample_optuna(job, fixed, history, _make_sampler(job, len(trials) * MAX_SAMPLES + attempt))
        if values not in tried:
            return values
    return next((point for point in list_combinations(job.job, job.space) or () if point not in tried), None)


def _needs_own_rate(job: SweepJob, fixed: Mapping[str, Any], start: Mapping[str, Any]) -> bool:
    """Whether the grid point `fixed` has another base model than the job, and the learning rate is searched."""
    if job.base_model_key != MODEL_KEY:  # a sweep over `model.source` starts every model at the job's rate
        return False
    if MODEL_KEY not in fixed or is_own_value(job.job, MODEL_KEY, fixed[MODEL_KEY]):
        return False
    return RATE in start and RATE not in fixed and is_numeric(job.space[RATE])


def _choose_first_rate(job: SweepJob, start: Mapping[str, Any], earlier: Sequence[Trial]) -> float:
    """The learning rate at which the search for another base model starts. The job's rate was chosen for the size of
    the job's model, so the other model gets the rate that is usual for its own size.

    Args:
        start: The values of the model's first trial, with the job's rate.
        earlier: The trials that the model has had.
    """
    from lmray.train.sweep_planning.space import find_usual_rate

    if earlier:
        return find_nearest(job.space[RATE], value_of(job.job, RATE, earlier[0].values))
    try:
        rate = find_usual_rate(with_values(get_train_job(job), start))
    except LmrayError:  # the trial fails with this error, and the other models' trials go on
        return start[RATE]
    return find_nearest(job.space[RATE], rate)


def compute_importances(job: SweepJob, trials: Sequence[Trial]) -> dict[str, dict[str, float]]:
    """Hyperparameter importances (PED-ANOVA) by objective, largest first. Empty with too few or all-equal trials."""
    done = [trial for trial in trials if trial.state == "finished" and get_costs(job, trial) is not None]
    keys = [key for key in job.space if len({repr(value_of(job.job, key, trial.values)) for trial in done}) > 1]
    if len(done) < MIN_FOR_IMPORTANCE or not keys:
        return {}
    by_objective = {}
    for index, name in enumerate(job.objectives):
        values = [(get_costs(job, trial) or ())[index] for trial in done]
        if len(set(values)) < 2:
            continue
        study = optuna.create_study(sampler=RandomSampler(seed=0))
        results = zip(done, values, strict=True)
        study.add_trials([_to_optuna_trial(job, trial, keys, [value]) for trial, value in results])
        by_objective[name] = get_param_importances(study, params=keys)
    return by_objective


def get_next_grid_point(job: SweepJob, trials: Sequence[Trial]) -> dict[str, Any] | None:
    """The least-tried combination of the grid keys, or an empty dict if the space has no grid key. None if all keys are
    grid keys and every combination has been tried."""
    grid = {key: space.values or () for key, space in job.space.items() if space.grid}
    if not grid:
        return {}
    tried = [{key: value for key, value in trial.values.items() if key in grid} for trial in trials]
    # Shuffled, because a scheduler stops nothing if trials happen to get steadily better.
    combinations = list(enumerate_combinations(job.job, job.space, grid))
    random.Random(job.search.seed).shuffle(combinations)
    least_tried = min(combinations, key=tried.count)
    return None if least_tried in tried and len(grid) == len(job.space) else least_tried


def get_first_values(job: SweepJob, fixed: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """The values of the first trial: the `fixed` values, and the job's own value for each other key. If a value is
    outside the search space, `staged` takes the nearest number, and the other searchers take a quasi-random value."""
    points = Halton(len(job.space), scramble=True, rng=job.search.seed).random(1)[0]
    values = dict[str, Any]()
    for (key, space), point in zip(job.space.items(), points, strict=True):
        if not is_varied(job.job, space, values):
            continue
        own = fixed[key] if fixed and key in fixed else find_own_value(job.job, key, space)
        if space.contains(own):
            values[key] = space.nearest(own)
        elif job.search.name == "staged" and is_numeric(space) and isinstance(own, int | float) and own > 0:
            values[key] = find_nearest(space, own)
        else:
            values[key] = _get_quantile(space, float(point))
    return values


def _drop_late_metrics(job: SweepJob, trials: Sequence[Trial]) -> SweepJob:
    """`job` without the metrics that are evaluated after all trials, which the sampler cannot use."""
    done = [trial.metrics for trial in trials if trial.state == "finished"]
    available = {name for name in (*job.objectives, *job.constraints) if all(name in metrics for metrics in done)}
    parts = {
        part: {name: value for name, value in getattr(job, part).items() if name in available} for part in METRIC_FIELDS
    }
    return job.model_copy(update=parts if parts["objectives"] else {})


def _count_startup_trials(job: SweepJob) -> int:
    """The number of trials before TPE starts; Optuna's default of 10 would be most of a short sweep."""
    return min(10, max(3, job.num_trials // 3))


def _sample_halton(job: SweepJob, fixed: Mapping[str, Any], index: int) -> dict[str, Any]:
    """Point `index` of a Halton sequence, which covers the space more evenly than a few random samples."""
    points = Halton(len(job.space), scramble=True, rng=job.search.seed).random(index + 1)[index]
    values = dict[str, Any]()
    for (key, space), point in zip(job.space.items(), points, strict=True):
        if key in fixed:
            values[key] = fixed[key]
        elif not space.grid and is_varied(job.job, space, values):
            values[key] = _get_quantile(space, float(point))
    return values


def _get_quantile(space: Space, point: float) -> Any:
    if space.values is not None and space.loginteger is None:
        return space.values[int(point * len(space.values))]
    low, high = space.bounds or (0.0, 0.0)
    if space.loguniform or space.loginteger:
        value = low * (high / low) ** point
        return round(value) if space.loginteger else round(value, 12)
    return _from_optuna(space, low + point * (high - low))


def _sample_optuna(
    job: SweepJob, fixed: Mapping[str, Any], history: Sequence[FrozenTrial], sampler: BaseSampler
) -> dict[str, Any]:
    study = optuna.create_study(directions=[StudyDirection.MINIMIZE] * len(job.objectives), sampler=sampler)
    study.add_trials(history)
    trial = study.ask()
    values = dict[str, Any]()
    for key, space in job.space.items():
        if key in fixed:
            values[key] = fixed[key]
        elif not space.grid and is_varied(job.job, space, values):
            values[key] = _from_optuna(space, _suggest(trial, key, _to_distribution(space)))
    return values


def _suggest(trial: optuna.Trial, key: str, distribution: BaseDistribution) -> Any:
    if isinstance(distribution, CategoricalDistribution):
        return trial.suggest_categorical(key, distribution.choices)
    bounds = {name: getattr(distribution, name) for name in ("low", "high", "step", "log")}
    suggest: Any = trial.suggest_int if isinstance(distribution, IntDistribution) else trial.suggest_float
    return suggest(key, **bounds)


def _make_sampler(job: SweepJob, draw: int) -> BaseSampler:
    """A sampler with a separate seed for every sample, so that a resumed sweep samples the same values."""
    seed = (job.search.seed * 1_000_003 + draw) % 2**32
    if job.search.name == "random":
        return RandomSampler(seed=seed)
    return TPESampler(seed=seed, n_startup_trials=0)


def _to_optuna_trials(job: SweepJob, trials: Sequence[Trial]) -> list[FrozenTrial]:
    """The sampler's history. A trial that failed, ran out of memory, violates a constraint or is unfinished gets the
    worst result so far, so that the sampler avoids similar values."""
    finished = [cost for trial in trials if (cost := get_costs(job, trial)) is not None and trial.state == "finished"]
    worst = [max(values) for values in zip(*finished, strict=True)]
    history = []
    for trial in trials:
        cost = get_costs(job, trial) if trial.state == "finished" else None
        if job.stops_early and trial.state == "stopped" and len(job.objectives) == 1:
            history.append(_to_optuna_trial(job, trial, [*job.space], None))
        elif cost is not None and not compute_violation(job, trial):
            history.append(_to_optuna_trial(job, trial, [*job.space], cost))
        elif worst:
            history.append(_to_optuna_trial(job, trial, [*job.space], worst))
    return history


def _to_optuna_trial(job: SweepJob, trial: Trial, keys: Sequence[str], values: Sequence[float] | None) -> FrozenTrial:
    """`trial` as an Optuna trial, which is pruned if it has no `values`."""
    distributions = dict[str, BaseDistribution]()
    params = dict[str, Any]()
    for key in keys:
        param = _to_optuna(job.space[key], value_of(job.job, key, trial.values))
        if param is not None:
            distributions[key] = _to_distribution(job.space[key])
            params[key] = param
    sign = -1.0 if "max" in job.objectives.values() else 1.0
    return create_trial(
        state=TrialState.PRUNED if values is None else TrialState.COMPLETE,
        params=params,
        distributions=distributions,
        values=values,
        intermediate_values={step: sign * loss for step, loss in trial.losses.items()} if values is None else None,
    )


def _to_distribution(space: Space) -> BaseDistribution:
    """`space` as an Optuna distribution. A `choice` is sampled by index, because samplers cannot compare lists. If the
    choices are sorted numbers, the index is an ordered range."""
    if space.choice is not None:
        numbers = [value for value in space.choice if isinstance(value, int | float) and not isinstance(value, bool)]
        if len(numbers) == len(space.choice) > 1 and numbers == sorted(set(numbers)):
            return IntDistribution(0, len(numbers) - 1)
        return CategoricalDistribution(range(len(space.choice)))
    if space.integer or space.loginteger:
        low, high = space.integer or space.loginteger or (0, 0)
        high = space.nearest(high)  # Optuna warns if the upper end is not on a step
        return IntDistribution(low, high, log=space.loginteger is not None, step=int(space.step or 1))
    low, high = space.uniform or space.loguniform or (0.0, 0.0)
    high = space.nearest(high) if space.step else high
    return FloatDistribution(low, high, log=space.loguniform is not None, step=space.step)


def _from_optuna(space: Space, param: Any) -> Any:
    if space.choice is not None:
        return space.choice[param]
    return int(param) if space.integer or space.loginteger else round(float(param), 12)


def _to_optuna(space: Space, value: object) -> object:
    """`value` as a parameter of `_to_distribution(space)`; None if it is outside the space."""
    if not space.contains(value):
        return None
    return space.choice.index(value) if space.choice is not None else value


logging.getLogger("optuna").setLevel(logging.ERROR)  # it logs every study that is created
