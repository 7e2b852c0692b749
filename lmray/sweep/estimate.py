"""Estimates a sweep's memory, disk and total steps before it starts."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from itertools import islice
from typing import Any

from lmray.config.search import SchedulerConfig, Space
from lmray.job import SweepJob, TrainJob
from lmray.job.space import enumerate_combinations, with_values
from lmray.job.sweep import NUM_EXPECTED_RECOVERIES, QUANTIZE_KEY, SIZE_METRICS
from lmray.scheduling.resources.hardware import Machine, get_local_machine
from lmray.store.runs.checkpoints import MAX_CHECKPOINTS
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import open_store
from lmray.sweep.jobs import get_timed_metrics, get_train_job
from lmray.sweep.rungs import get_next_rung
from lmray.sweep.sizes import NEUTRAL_KEYS
from lmray.sweep.staged import RATE
from lmray.train.planning.plan import make_plan

MAX_PLANS = 8
PRUNING_COST = 1 / 3
"""The time to prune without training, as a fraction of a short trial's time. It is too high for a long trial."""


@dataclass(frozen=True)
class SweepDisk:
    """The space that a sweep takes in the store, if every trial is as large as the largest trial."""

    peak_bytes: int
    final_bytes: int
    num_results: int
    """The maximum number of trials that keep their result at the end."""


def find_largest_trial(job: SweepJob, machines: tuple[Machine, ...] = ()) -> dict[str, Any]:
    """The values of the trial among `list_large_trials` that needs the most memory on `machines`, by default on this
    machine."""
    candidates = list_large_trials(job)
    if len(candidates) == 1:
        return candidates[0]

    # A plan shrinks a trial that does not fit its GPU, by smaller micro-batches, checkpointing or sharding. That trial
    # may then take less memory than a smaller trial, so the trials are compared on GPUs without a limit.
    unlimited = [replace(machine, gpu_memory_bytes=None) for machine in machines or (get_local_machine(),)]

    def estimate_bytes(values: Mapping[str, Any]) -> int:
        return make_plan(with_values(get_train_job(job), values), machines=unlimited).required_bytes

    return max(candidates, key=estimate_bytes)


def list_large_trials(job: SweepJob) -> list[dict[str, Any]]:
    """The values of the trials that may need the most memory. Numeric hyperparameters are taken at their maximum. Of
    the other hyperparameters, each base model gets the first `MAX_PLANS` combinations."""
    if job.search_fraction is not None:  # the space's rates are for the sample, so the full plan would warn of them
        return [{RATE: job.job.train.learning_rate}]

    ends = {key: _list_largest_values(space) for key, space in job.space.items()}
    key = job.base_model_key
    if key is None:
        return list(islice(enumerate_combinations(job.job, job.space, ends), MAX_PLANS))

    # The rate needs no memory, and the highest rate may be meant for a smaller model, so the plan would warn of it.
    ends.pop(RATE, None)
    candidates = []
    for model in ends[key]:
        candidates += islice(enumerate_combinations(job.job, job.space, ends | {key: [model]}), MAX_PLANS)
    return candidates


def _list_largest_values(space: Space) -> list[Any]:
    corners = space.corners
    is_number = all(isinstance(value, int | float) and not isinstance(value, bool) for value in corners)
    return [max(corners)] if is_number else list(corners)


def estimate_sweep_disk(job: SweepJob, largest: TrainJob, sizes: Mapping[str, int], steps: int) -> SweepDisk:
    """Estimates the space for the weights that `lmray.sweep.retention` keeps, and for the registered artifacts.

    Args:
        largest: The job of the largest trial.
        sizes: The disk sizes in the plan of `largest`.
        steps: The optimizer steps in the plan of `largest`.
    """
    num_runs = job.num_trials + 3 * job.confirm_seeds
    num_running = min(job.concurrency_limit, num_runs)
    keeps_all = job.search.keep_weights == "all"
    is_model = largest.result_folder != "adapter" or QUANTIZE_KEY in job.space
    result = max(sizes["result"], sizes.get("quantized", 0))
    checkpoints = min(sizes["num_saves"], MAX_CHECKPOINTS) * sizes["checkpoint"]
    paused = checkpoints + sizes["best"] + sizes["result"] * largest.method.slices

    num_results = num_held = num_runs
    if is_model and not keeps_all:
        num_results = min(num_runs, _count_front(job, with_ranks=False) + job.pick.tied)
        num_candidates = _count_front(job, with_ranks=job.pick.tied) + job.pick.tied
        num_held = 2 * num_candidates + 1 if job.confirm_seeds else num_candidates
        if get_timed_metrics(job):  # each trial keeps its model until its speed is measured
            num_held = num_runs

    has_dense_model = job.prune_after_tuning and largest.adapter.artifact_kind == "model"
    if has_dense_model and not keeps_all:
        num_results += 1
        num_held += 1

    num_paused = 0
    if QUANTIZE_KEY in job.space:  # a training is kept for its other quantization schemes, which come in any order
        num_paused = num_held = num_runs
    elif job.stops_early and keeps_all:
        num_paused = num_runs
    elif job.stops_early:  # stopped trials may be revived until any trial has finished
        num_paused = (num_running - 1) * math.ceil(steps / job.scheduler.grace_steps)

    num_ended = num_runs - num_running
    peak = num_running * sizes["store"] + min(num_held, num_ended) * result + min(num_paused, num_ended) * paused
    final = num_results * result
    if job.stops_early and keeps_all:
        final = num_runs * max(result, paused)

    registered = 0
    if not isinstance(open_store(job.storage), FileStore):  # in a folder, artifacts are hard links
        registers_winner = job.job.output is not None and job.job.output.registry
        registered = (registers_winner + has_dense_model) * result
    return SweepDisk(max(peak, final) + registered, final + registered, num_results)


def _count_front(job: SweepJob, *, with_ranks: bool) -> int:
    """The maximum number of trials on a Pareto front of full models.

    If quality is traded only against size, the front holds one trial of each size. With `with_ranks`, different adapter
    ranks count as different sizes.
    """
    others = {*job.objectives, *job.constraints} - {job.quality_metric}
    if not others <= {*SIZE_METRICS}:
        return job.num_trials
    if not others and not with_ranks:
        return 1

    neutral = NEUTRAL_KEYS
    if not with_ranks and "model.trainable_parameters" not in others:
        neutral += ("adapter.r",)  # a merged adapter adds nothing to the model's size
    count = 1
    for key, space in job.space.items():
        if not any(fnmatchcase(key, pattern) for pattern in neutral):
            count *= len(space.values or range(job.num_trials))
    return min(count, job.num_trials)


def estimate_pruning_seconds(num_sizes: int, workers: int, per_trial: float) -> float:
    """Estimates the wall time of the pruning and recovery phases.

    Each phase waits for the previous phase, so workers are idle if a phase has fewer trials than workers.

    Args:
        num_sizes: The number of sizes to prune to.
        workers: The number of trials that run at once.
        per_trial: The seconds that a trial with all its steps takes.
    """
    num_recoveries = min(num_sizes, NUM_EXPECTED_RECOVERIES)
    return per_trial * (PRUNING_COST * math.ceil(num_sizes / workers) + math.ceil(num_recoveries / workers))


def estimate_sample_search_seconds(num_sampled: int, workers: int, per_sample: float, per_trial: float) -> float:
    """Estimates the wall time of a sweep with `search_fraction`, if the sample's winner is trained on all rows.

    The baseline starts first, and the winner starts once all trials on the sample have ended.

    Args:
        num_sampled: The number of trials on the sample.
        workers: The number of trials that run at once.
        per_sample: The seconds that a trial on the sample takes.
        per_trial: The seconds that a trial on all rows takes.
    """
    free_at = [per_trial, *[0.0] * (workers - 1)]
    sample_end = 0.0
    for _ in range(num_sampled):
        sample_end = min(free_at) + per_sample
        free_at[free_at.index(min(free_at))] = sample_end
    return sample_end + per_trial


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
