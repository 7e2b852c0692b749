"""The usual search space of a training job: its learning rate, and the rank and alpha of its adapter."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lmray.job import TrainJob
from lmray.job.hyperparameters import Workload, compute_rate_limit, knows_rate
from lmray.job.sweep import ALPHA_KEY, RANK_KEY, RATE_KEY
from lmray.models.shape import read_shape
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.schedule import measure_workload, recommend_rate
from lmray.train.planning.shape import make_config_options
from lmray.train.sweep_planning.feasibility import find_infeasible

LORA_RATES = (1e-4, 4e-3)
"""The least range for LoRA with a method or an optimizer that the rule for hyperparameters does not know."""
RANKS = (4, 8, 16, 32, 64, 128)


def choose_space(job: TrainJob) -> dict[str, Any]:
    """The space around the values of `job`, which must have its chosen values, in the form of a sweep's file."""
    space: dict[str, Any] = {RATE_KEY: {"loguniform": list(choose_rate_range(job))}}

    rank = getattr(job.adapter, "r", None)
    alpha = getattr(job.adapter, "lora_alpha", None)
    if rank and alpha:
        ranks = sorted({*RANKS, rank})
        if any(find_infeasible(job, [{RANK_KEY: ranks[0]}, {RANK_KEY: ranks[-1]}])):
            ranks = select_feasible(job, RANK_KEY, ranks)
        space[RANK_KEY] = ranks
        space[ALPHA_KEY] = [alpha / 2, alpha, alpha * 2]
    return space


def choose_rate_range(job: TrainJob) -> tuple[float, float]:
    """A range of learning rates around the job's own rate and the rule's rate."""
    rate = job.train.learning_rate
    if not knows_rate(job):
        if getattr(job.adapter, "r", None) and job.method.rollout_config is None:
            return min(rate / 4, LORA_RATES[0]), max(rate * 4, LORA_RATES[1])
        return rate / 8, rate * 8

    workload = read_workload(job)
    recommended = recommend_rate(job, workload)

    # The range ends where a plan would warn of the rate, but the search can always double the job's own rate.
    highest = min(4 * max(rate, recommended), compute_rate_limit(workload, recommended))
    return min(rate, recommended) / 8, max(highest, 2 * rate)


def select_feasible(job: TrainJob, key: str, values: Sequence[Any]) -> list[Any]:
    """The `values` of `key` that suit the model. Raises ConfigError if no value does."""
    errors = {point[key]: error for point, error in find_infeasible(job, [{key: value} for value in values])}
    feasible = [value for value in values if value not in errors]
    if not feasible:
        raise errors[max(values)]
    return feasible


def read_workload(job: TrainJob) -> Workload:
    """What the rule for hyperparameters needs to know of `job`. Reads its data, and the config of its model."""
    prepared = prepare_training(job)
    return measure_workload(job, prepared, read_shape(prepared.model.folder, **make_config_options(job)).base)


def find_usual_rate(job: TrainJob) -> float:
    """The rule's learning rate for `job`, or the job's own rate if the rule does not know its method or its adapter."""
    if not knows_rate(job):
        return job.train.learning_rate
    return recommend_rate(job, read_workload(job))
