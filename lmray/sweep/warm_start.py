"""`search.start_from`: the best points of an earlier sweep, moved into the new sweep's search space."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from lmray.errors import ConfigError, LmrayError
from lmray.job import SweepJob
from lmray.job.hyperparameters import knows_rate
from lmray.job.space import is_varied, value_of
from lmray.store.run_folder import RunFolder
from lmray.store.runs.storage import make_run_storage, open_run_storage
from lmray.store.storage.files import read_json
from lmray.store.storage.store import open_store
from lmray.store.upgrade.plans import upgrade_plan
from lmray.sweep.jobs import read_sweep
from lmray.sweep.pareto import filter_eligible, rank_trials
from lmray.sweep.phases import select_phase
from lmray.sweep.record import Trial, read_trials
from lmray.sweep.sampler import get_first_values
from lmray.sweep.staged import RATE, find_nearest, is_numeric
from lmray.sweep.trial_jobs import apply_values
from lmray.sweep.trials import TrialStore

NUM_POINTS = 3


def read_start_points(job: SweepJob) -> list[dict[str, Any]]:
    """The values to try after the baseline. Raises ConfigError if the earlier sweep has no finished trial, unless the
    new sweep already has more than one trial."""
    if (name := job.search.start_from) is None:
        return []
    storage = make_run_storage(open_store(job.storage), f"runs/{name}")
    storage.pull()
    if (earlier := read_sweep(storage.folder)) is not None:
        TrialStore(earlier.model_copy(update={"storage": job.storage})).pull()
    best = _rank_searched(earlier, read_trials(storage.folder)) if earlier else []
    if earlier is None or not best or name == job.name:
        if name != job.name and len(read_trials(open_run_storage(job).folder)) > 1:
            return []
        found = f"`{name}` is no other sweep with a finished trial in this store"
        raise ConfigError("search.start_from", found, hint="`lmray runs list` shows the sweeps")

    first = get_first_values(job)
    limit = min(NUM_POINTS, max(1, job.num_trials // 4))
    points = list[dict[str, Any]]()
    for trial in best:
        point = _move_into_space(job, earlier, trial, first)
        if RATE in point and is_numeric(job.space[RATE]):
            factor = _compute_rate_factor(job, point, earlier, trial, storage.folder)
            if factor != 1:
                point[RATE] = find_nearest(job.space[RATE], factor * value_of(earlier.job, RATE, trial.values))
        if point != first and point not in points:
            points.append(point)
        if len(points) == limit:
            break
    return points


def _move_into_space(job: SweepJob, earlier: SweepJob, trial: Trial, first: Mapping[str, Any]) -> dict[str, Any]:
    """The values of a `trial` of `earlier`, within the space of `job`. A number outside the space becomes the nearest
    number, and any other value becomes that of the `first` trial of `job`."""
    point = dict[str, Any]()
    for key, space in job.space.items():
        value = value_of(earlier.job, key, trial.values)
        if is_numeric(space) and isinstance(value, int | float) and value > 0 and not space.contains(value):
            value = find_nearest(space, value)
        if is_varied(job.job, space, point):
            point[key] = value if space.contains(value) else first.get(key, space.corners[0])
    return point


def _compute_rate_factor(
    job: SweepJob, point: Mapping[str, Any], earlier: SweepJob, trial: Trial, folder: Path
) -> float:
    """The rule's learning rate for `point` of `job`, divided by the rule's rate for a `trial` of `earlier`.

    A rate that was twice the usual rate thus stays twice the usual rate, on more rows or with a larger model. The
    factor is 1 if the rule cannot judge both jobs. `folder` is the run folder of `earlier`.
    """
    from lmray.train.planning.facts import DataFacts, ModelFacts, parse_facts
    from lmray.train.planning.schedule import count_base_parameters, describe_workload, recommend_rate
    from lmray.train.sweep_planning.space import find_usual_rate

    path = folder / "trials" / trial.id / RunFolder.PLAN
    if not path.is_file():
        return 1.0
    try:
        old_job = apply_values(earlier, trial.values)
        new_job = apply_values(job, point)
        if not knows_rate(old_job) or not knows_rate(new_job):
            return 1.0
        new_rate = find_usual_rate(new_job)
    except LmrayError:  # the new trial fails with this error, but a finished sweep must stay readable without its data
        return 1.0

    # The earlier job is judged by its stored plan, since its data file may have grown into the new job's.
    plan = upgrade_plan(read_json(path, hint="remove `search.start_from`"), str(path))
    num_parameters = count_base_parameters(old_job, parse_facts(ModelFacts, plan["model"]))
    data = parse_facts(DataFacts, plan["data"])
    return new_rate / recommend_rate(old_job, describe_workload(old_job, data, num_parameters))


def _rank_searched(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The eligible trials that `search` proposed, best first. Later phases only repeat one trial's values.
    After a search on a sample, these are the trials on all rows instead."""
    if job.search_fraction is not None:
        return filter_eligible(job, rank_trials(job, trials))
    if job.prune_after_tuning:
        trials = select_phase(job, trials, "tune")
    return filter_eligible(job.tuning_sweep, rank_trials(job.tuning_sweep, trials))
