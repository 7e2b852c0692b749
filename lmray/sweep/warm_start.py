"""`search.start_from`: the best points of an earlier sweep, moved into the new sweep's search space."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lmray.errors import ConfigError
from lmray.job import SweepJob
from lmray.job.space import is_varied, value_of
from lmray.store.runs.storage import make_run_storage, open_run_storage
from lmray.store.storage.store import open_store
from lmray.sweep.jobs import read_sweep
from lmray.sweep.pareto import filter_eligible, rank_trials
from lmray.sweep.phases import select_phase
from lmray.sweep.record import Trial, read_trials
from lmray.sweep.sampler import get_first_values
from lmray.sweep.staged import find_nearest, is_numeric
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
    points = [get_first_values(job)]
    for trial in best:
        point = dict[str, Any]()
        for key, space in job.space.items():
            value = value_of(earlier.job, key, trial.values)
            if is_numeric(space) and isinstance(value, int | float) and value > 0 and not space.contains(value):
                value = find_nearest(space, value)
            if is_varied(job.job, space, point):
                point[key] = value if space.contains(value) else points[0].get(key, space.corners[0])
        points += [point] if point not in points else []
    return points[1 : 1 + min(NUM_POINTS, max(1, job.num_trials // 4))]


def _rank_searched(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The eligible trials that `search` proposed, best first. Later phases only repeat one trial's values."""
    if job.prune_after_tuning:
        trials = select_phase(job, trials, "tune")
    return filter_eligible(job.tuning_sweep, rank_trials(job.tuning_sweep, trials))
