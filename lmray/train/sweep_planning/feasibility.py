"""Finds the values of a search space that the model cannot have, such as a size below the smallest that can be pruned.

No weights are read. A model is built on the meta device once for each adapter, and all methods are tried on it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from lmray.config import dump
from lmray.config.search import Space
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.job.sweep import QUANTIZE_KEY
from lmray.models.loading.source import find_job_model
from lmray.train.planning.quantization import check_scheme
from lmray.train.planning.schedule import count_steps
from lmray.train.planning.shape import read_job_shape
from lmray.train.planning.steps import check_layers, check_pruning, check_reference, check_virtual_tokens
from lmray.train.sweep_planning.probes import list_probes, make_probe_job, make_space_error, spread_values

MODEL_KEYS = ("model*", "method*", "adapter*", "train.gradient_checkpointing", "train.torch_compile", QUANTIZE_KEY)
"""Keys whose values may not suit the model."""
SCALE_KEYS = ("adapter.*alpha*", "adapter.*dropout")
"""The keys among `MODEL_KEYS` whose values suit every model."""
MAX_VALUES = 16
"""The maximum number of values of one key that are checked."""


def check_feasible(job: TrainJob, space: Mapping[str, Space]) -> None:
    """Raises ConfigError if the plan of a trial would refuse its values for the model."""

    def select(key: str, one: Space) -> Sequence[Any]:
        if not _matches(key, MODEL_KEYS) or _matches(key, SCALE_KEYS):
            return ()
        if key == "adapter.r" and all(isinstance(rank, int) for rank in one.corners):
            # A rank can only be too small or too large, and a model is built for each rank that is checked.
            return sorted({min(one.corners), max(one.corners)})
        return spread_values(one, MAX_VALUES)

    points = [point for point in list_probes(job, space, select) if point]
    for values, error in find_infeasible(job, points):
        raise make_space_error(values, error)


def find_infeasible(
    job: TrainJob, points: Sequence[Mapping[str, Any]]
) -> Iterator[tuple[Mapping[str, Any], ConfigError]]:
    """Yields each point whose values do not suit the model, with the error that says why."""
    by_model = defaultdict[str, list[tuple[Mapping[str, Any], TrainJob]]](list)
    for values in points:
        trial = make_probe_job(job, values)
        by_model[repr([dump(trial.model), dump(trial.adapter), trial.method.name])].append((values, trial))

    for group in by_model.values():
        errors = _check_on_one_model([trial for _, trial in group])
        for index, error in errors.items():
            yield group[index][0], error


def _check_on_one_model(trials: Sequence[TrainJob]) -> dict[int, ConfigError]:
    """Checks `trials`, which share their model, adapter and kind of method. Returns their errors by index."""
    job = trials[0]
    model = find_job_model(job)
    steps = count_steps(job)
    errors = dict[int, ConfigError]()

    def check(adapted: Any) -> None:
        for index, trial in enumerate(trials):
            try:
                check_virtual_tokens(trial)
                check_reference(trial)
                check_pruning(trial)
                trial.method.check(adapted, steps=steps)
            except ConfigError as error:
                errors[index] = error

    try:
        shape = read_job_shape(job, model, steps=steps, check=check)
    except ConfigError as error:
        return dict.fromkeys(range(len(trials)), error)

    for index, trial in enumerate(trials):
        try:
            check_layers(trial.train, shape)
            check_scheme(trial, model.folder)
        except ConfigError as error:
            errors.setdefault(index, error)
    return errors


def _matches(key: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in patterns)
