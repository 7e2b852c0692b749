"""Search algorithms: lmray's Optuna and random samplers, or any Ray Tune Searcher.

A Searcher is fed from the trial folders, so it needs no state of its own to resume: stored trials become its
`points_to_evaluate`. It sees only non-grid keys; `when`, `step` and deduplication are applied to its suggestions.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from itertools import count
from typing import TYPE_CHECKING, Any

from ray import tune
from ray.tune.search import Searcher
from ray.tune.stopper import ExperimentPlateauStopper

from lmray.config.search import BUILT_IN, SEARCHERS, Space
from lmray.errors import ConfigError, LmrayError, did_you_mean
from lmray.job import SweepJob
from lmray.job.space import is_varied, value_of
from lmray.on_ray.tune.trainable import to_python
from lmray.sweep.jobs import get_timed_metrics
from lmray.sweep.pareto import compute_violation, filter_eligible, get_costs
from lmray.sweep.record import Trial
from lmray.sweep.sampler import MAX_SAMPLES, get_next_grid_point, sample_next_values
from lmray.sweep.search import Propose
from lmray.sweep.warm_start import read_start_points

if TYPE_CHECKING:
    from ray.tune.search.sample import Domain


SEED_ARGUMENTS = ("seed", "random_state_seed", "random_state")
POINTS_ARGUMENT = "points_to_evaluate"
Values = dict[str, Any]


def check_searcher(job: SweepJob) -> None:
    """Raises ConfigError for a searcher that is unknown, not installed, or unsuited to the space or objectives, or
    for a `start_from` that is not there."""
    job = job.tuning_sweep
    read_start_points(job)
    if job.search.name in BUILT_IN:
        return
    where = f"search `{job.search.name}`"
    if timed := sorted(get_timed_metrics(job) & job.objectives.keys()):
        problem = f"cannot optimize `{timed[0]}`, which is evaluated only after all trials"
        raise ConfigError(where, problem, hint="use `search.name=optuna`, or make it a constraint")
    if not _get_non_grid_space(job):
        raise ConfigError(where, "has nothing to search: every key of `space` is a grid", hint="remove `search.name`")
    _make_searcher(job, [], seed_offset=0)


def make_proposer(job: SweepJob, log: Callable[[str], None]) -> Propose:
    """The job's search algorithm, which stops proposing trials once the objective has plateaued."""
    job = job.tuning_sweep
    external = None if job.search.name in BUILT_IN else _TuneSearcher(job, log)
    logged = list[bool]()
    points = read_start_points(job)

    def propose(trials: Sequence[Trial]) -> Values | None:
        if _has_plateaued(job, trials):
            if not logged:
                log("plateau: the best trials are alike, so no more are started; `search.plateau=null` disables this")
                logged.append(True)
            return None
        tried = [trial.values for trial in trials]
        if trials and (point := next((point for point in points if point not in tried), None)) is not None:
            return point
        if external and trials:
            return external.propose(trials)
        return sample_next_values(job, trials, num_seeded=1 + len(points))

    return propose


def _has_plateaued(job: SweepJob, trials: Sequence[Trial]) -> bool:
    if (plateau := job.search.plateau) is None:
        return False
    metric, mode = next(iter(job.objectives.items()))
    stopper = ExperimentPlateauStopper(metric, std=plateau.std, top=plateau.top, mode=mode, patience=plateau.patience)
    return any(stopper(trial.id, dict(trial.metrics)) for trial in filter_eligible(job, trials))


class _TuneSearcher:
    """Adapts a Ray Tune Searcher to `Propose`."""

    def __init__(self, job: SweepJob, log: Callable[[str], None]):
        self._job = job
        self._log = log
        self._ids = map(str, count())
        self._searcher: Searcher | None = None
        self._pending: dict[str, Values] = {}
        """Values of the trials whose results the Searcher awaits, by suggestion id."""
        self._spare: list[tuple[str, Values]] = []

    def propose(self, trials: Sequence[Trial]) -> Values | None:
        try:
            return self._propose(trials)
        except LmrayError:
            raise
        except Exception as error:  # a third-party library may raise anything
            hint = "the same command with `search.name=optuna` resumes from the trials so far"
            raise LmrayError(f"search `{self._job.search.name}`", f"failed: {_describe(error)}", hint=hint) from error

    def _propose(self, trials: Sequence[Trial]) -> Values | None:
        job = self._job
        tried = [dict(trial.values) for trial in trials]
        if self._searcher is None:
            self._start(trials)
        fixed = get_next_grid_point(job, trials) or {}
        for _ in range(MAX_SAMPLES):
            self._tell(trials)
            if (suggestion := self._spare.pop(0) if self._spare else self._ask()) is None:
                return None
            self._pending[suggestion[0]] = values = _decode(job, suggestion[1], fixed)
            if values not in tried:
                return values
        return sample_next_values(job, trials)  # the Searcher only repeats itself

    def _start(self, trials: Sequence[Trial]) -> None:
        stored = [(point, trial) for trial in trials if (point := _encode(self._job, trial.values)) is not None]
        self._searcher = _make_searcher(self._job, [point for point, _ in stored], seed_offset=len(trials) - 1)
        if POINTS_ARGUMENT not in inspect.signature(type(self._searcher)).parameters:
            self._log(f"warning: the searcher takes no `{POINTS_ARGUMENT}`, so it does not learn from earlier trials")
            return
        while stored and (suggestion := self._ask()) is not None:
            decoded = _decode(self._job, suggestion[1], {})
            match = next((trial for trial in stored if _decode(self._job, trial[0], {}) == decoded), None)
            if match is None:
                self._spare.append(suggestion)
                break
            stored.remove(match)
            self._pending[suggestion[0]] = dict(match[1].values)
            self._tell(trials)

    def _ask(self) -> tuple[str, Values] | None:
        assert self._searcher is not None
        point = self._searcher.suggest(suggestion_id := next(self._ids))
        return (suggestion_id, point) if isinstance(point, dict) else None

    def _tell(self, trials: Sequence[Trial]) -> None:
        """Reports ended trials. Those that failed or violated a constraint get the worst result so far, so that the
        Searcher avoids similar ones."""
        assert self._searcher is not None
        job = self._job
        ended = [trial for trial in trials if trial.state in ("finished", "stopped")]
        scored = [trial for trial in ended if get_costs(job, trial) is not None]
        worst = {
            name: (max if mode == "min" else min)((trial.metrics[name] for trial in scored), default=0.0)
            for name, mode in job.objectives.items()
        }
        for suggestion_id, values in list(self._pending.items()):
            trial = next((trial for trial in trials if trial.values == values and trial.state != "unfinished"), None)
            if trial is None:
                continue
            del self._pending[suggestion_id]
            is_good = trial in scored and (trial.state == "stopped" or not compute_violation(job, trial))
            result = {**(trial.metrics if is_good else worst), "training_iteration": 1, "step": trial.step}
            self._searcher.on_trial_complete(suggestion_id, result if scored else None, error=not scored)


def _make_searcher(job: SweepJob, points: Sequence[Values], *, seed_offset: int) -> Searcher:
    """`seed_offset` keeps a resumed search from sampling its first points again."""
    where = f"search `{job.search.name}`"
    cls = _import_searcher(job.search.name)
    arguments = _make_arguments(job, cls, points, seed_offset=seed_offset)
    metrics = list(job.objectives)
    modes = list(job.objectives.values())
    try:
        searcher = _construct(job, cls, {"metric": metrics[0], "mode": modes[0], **arguments})
    except (ImportError, AssertionError, TypeError, ValueError, RuntimeError, NotImplementedError) as error:
        if isinstance(error, ImportError) or "install" in str(error).lower():
            package = next((package for path, package in SEARCHERS.values() if path.endswith(f".{cls.__name__}")), "")
            hint = f"pip install {package}" if package else "install it where the sweep's driver runs"
            raise ConfigError(where, f"needs a package that is not installed: {error}", hint=hint) from None
        hint = "`search.name=optuna` supports every search space"
        raise ConfigError(where, f"rejects `space` or `search.args`: {_describe(error)}", hint=hint) from None
    if len(metrics) == 1:
        return searcher
    with_lists = str(getattr(inspect.signature(cls).parameters.get("metric"), "annotation", "list")).lower()
    try:
        if any(word in with_lists for word in ("list", "sequence", "any", "empty")):
            return _construct(job, cls, {"metric": metrics, "mode": modes, **arguments})
    except (AssertionError, TypeError, ValueError):
        pass
    problem = f"optimizes a single objective, and the sweep has {len(metrics)}: {', '.join(metrics)}"
    raise ConfigError(where, problem, hint="use `search.name=optuna`, or move all but one to `constraints`")


def _construct(job: SweepJob, cls: type[Searcher], arguments: Values) -> Searcher:
    searcher = cls(**arguments)
    space = {key: _to_domain(entry) for key, entry in _get_non_grid_space(job).items()}
    if not searcher.set_search_properties(None, None, space):
        raise ValueError("it accepts no search space through `set_search_properties`")
    searcher.set_max_concurrency(job.concurrency_limit)
    return searcher


def _make_arguments(job: SweepJob, cls: type[Searcher], points: Sequence[Values], *, seed_offset: int) -> Values:
    parameters = inspect.signature(cls).parameters
    arguments = dict(job.search.args)
    allowed = [name for name in parameters if name not in ("space", "metric", "mode")]
    takes_any = any(entry.kind is entry.VAR_KEYWORD for entry in parameters.values())
    for name in arguments:
        if name in ("space", "metric", "mode") or (name not in allowed and not takes_any):
            problem = f"`{cls.__name__}` takes no `{name}` here"
            hint = did_you_mean(name, allowed)
            raise ConfigError("search.args", problem, allowed=", ".join(allowed), hint=hint)
    seed = next((name for name in SEED_ARGUMENTS if name in parameters), None)
    if seed is not None:
        arguments.setdefault(seed, (job.search.seed + seed_offset) % 2**32)
    elif job.search.seed:
        raise ConfigError("search.seed", f"`{cls.__name__}` takes no seed", hint="remove `search.seed`")
    points = list(points)
    for values in arguments.get(POINTS_ARGUMENT) or ():
        point = _encode(job, values) if isinstance(values, dict) and values.keys() <= job.space.keys() else None
        if point is None:
            raise ConfigError(f"search.args.{POINTS_ARGUMENT}", f"{values} is not in `space`", hint="widen `space`")
        points += [point] if point not in points else []
    if POINTS_ARGUMENT in parameters and points:
        arguments[POINTS_ARGUMENT] = [dict(entry) for entry in points]
    return arguments


def _import_searcher(name: str) -> type[Searcher]:
    path = SEARCHERS[name][0] if name in SEARCHERS else name
    module_name, _, class_name = path.replace(":", ".").rpartition(".")
    where = f"search `{name}`"
    allowed = f"{', '.join((*BUILT_IN, *SEARCHERS))}, or the import path of a Searcher"
    try:
        module = import_module(module_name)
    except Exception as error:  # importing a module may raise anything
        hint = "install its package, or put its folder into `PYTHONPATH`"
        raise ConfigError(where, f"cannot be imported: {_describe(error)}", allowed=allowed, hint=hint) from None
    cls = getattr(module, class_name, None)
    if not (isinstance(cls, type) and issubclass(cls, Searcher)):
        problem = f"`{module_name}` has no subclass of `ray.tune.search.Searcher` named `{class_name}`"
        hint = did_you_mean(class_name, set(dir(module)) - {class_name})
        raise ConfigError(where, problem, allowed=allowed, hint=hint)
    return cls


def _get_non_grid_space(job: SweepJob) -> dict[str, Space]:
    return {key: entry for key, entry in job.space.items() if not entry.grid}


def _is_indexed(space: Space) -> bool:
    """Searchers cannot compare lists, mappings and nulls, so they choose among the indices of such a `choice`."""
    return space.choice is not None and not all(isinstance(value, str | int | float) for value in space.choice)


def _to_domain(space: Space) -> Domain:
    if space.choice is not None:
        return tune.choice(list(range(len(space.choice)) if _is_indexed(space) else space.choice))
    low, high = space.bounds or (0, 0)
    if space.integer or space.loginteger:  # Tune's upper end is exclusive
        return (tune.randint if space.integer else tune.lograndint)(int(low), int(high) + 1)
    return (tune.uniform if space.uniform else tune.loguniform)(low, high)


def _encode(job: SweepJob, values: Mapping[str, Any]) -> Values | None:
    """A trial's values as a point of the Searcher; None if they are outside the search space."""
    point = {}
    for key, space in _get_non_grid_space(job).items():
        value = value_of(job.job, key, values) if is_varied(job.job, space, values) else space.corners[0]
        if not space.contains(value):
            return None
        point[key] = (space.choice or ()).index(value) if _is_indexed(space) else space.nearest(value)
    return point


def _decode(job: SweepJob, point: Mapping[str, Any], fixed: Mapping[str, Any]) -> Values:
    values: Values = {}
    for key, space in job.space.items():
        if key in fixed:
            values[key] = fixed[key]
        elif not space.grid and is_varied(job.job, space, values):
            value = to_python(point[key])
            values[key] = (space.choice or ())[int(value)] if _is_indexed(space) else space.nearest(value)
    return values


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"
