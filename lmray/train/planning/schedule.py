"""The schedule of a run: its global batch size, sequences and steps, and whether its learning rate suits them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from lmray.config.writer import to_inline_yaml
from lmray.job import TrainJob
from lmray.job.hyperparameters import BATCH_SIZE, Workload, choose_settings, compute_rate_limit, knows_rate
from lmray.train.planning.data_facts import count_sequences, summarize_data
from lmray.train.planning.facts import DataFacts, ModelFacts
from lmray.train.planning.prepare import PreparedTraining, prepare_training

FEW_STEPS = 10
"""A run of fewer optimizer steps learns little. The README's job scores 0 after 3 steps, and 1 after 23."""
ADVISED_STEPS = 20


class Schedule(NamedTuple):
    """The length of a run; `TrainPlan` explains the fields."""

    rows_per_step: int
    samples: int
    steps: int


def count_steps(job: TrainJob) -> int:
    """The optimizer steps of `job`, on any machine. Reads its data unless `train.max_steps` is set."""
    if job.train.max_steps is not None:
        return job.train.max_steps
    num_rows = count_sequences(prepare_training(job))
    return compute_schedule(job, num_rows, previous=None).steps


def compute_schedule(job: TrainJob, num_rows: int, previous: Mapping[str, Any] | None) -> Schedule:
    """The global batch size, total sequences and steps of a run on `num_rows` sequences per epoch."""
    # A resumed run keeps its schedule, so that its loss curve is the same at any world size.
    if previous is not None:
        return Schedule(previous["rows_per_step"], previous["samples"], previous["steps"])

    args = job.train
    rows_per_step = job.global_batch_size
    if args.max_steps is not None:
        return Schedule(rows_per_step, args.max_steps * rows_per_step, args.max_steps)

    samples = max(1, round(args.num_train_epochs * count_epoch_samples(job, num_rows, rows_per_step)))
    if job.method.rollout_config:  # an online method runs only whole rollout rounds
        samples_per_round = job.method.rollout_config.steps_per_round(rows_per_step) * rows_per_step
        num_rounds = max(1, round(samples / samples_per_round))
        samples = num_rounds * samples_per_round
    return Schedule(rows_per_step, samples, math.ceil(samples / rows_per_step))


def find_schedule_warnings(
    job: TrainJob, schedule: Schedule, fits_on: Callable[[int], bool] | None = None
) -> Iterator[str]:
    """Warns of a run that is too short to learn, unless the job names its steps, and of a batch that is too small.
    `fits_on` tells whether the job would fit with another number of workers; by default it is assumed to."""
    rows_per_step, samples, steps = schedule
    if job.train.max_steps is None and steps < FEW_STEPS:
        epochs = math.ceil(job.train.num_train_epochs * ADVISED_STEPS * rows_per_step / samples)
        advice = f"`train.num_train_epochs={epochs}`"

        # A smaller batch costs nothing, but an embedder's rows are each other's negatives, and rollouts come in groups.
        smaller = max(BATCH_SIZE, job.data_parallel_size)
        if samples >= FEW_STEPS * smaller and not (job.method.pooling or job.method.rollout_config):
            reset = " train.gradient_accumulation_steps=1" if job.train.gradient_accumulation_steps > 1 else ""
            advice = f"`train.global_batch_size={smaller}{reset}`, or {advice}"
        yield f"{steps} optimizer step(s) of {rows_per_step} rows are too few to learn much: set {advice}"

    # A stored job does not say whether its micro-batch size was written, so the default is never warned of.
    size = job.train.per_device_train_batch_size
    if job.train.global_batch_size and size > max(BATCH_SIZE, job.train.global_batch_size):
        found = f"`train.per_device_train_batch_size` is {size}, but a whole step has only {rows_per_step} row(s)"
        yield f"{found}: `train.global_batch_size={size}` makes the batch larger"

    if rows_per_step < job.data_parallel_size:
        group_size = job.sharding.context_parallel_size
        num_idle = (job.data_parallel_size - rows_per_step) * group_size
        found = f"a step has {rows_per_step} row(s), so {num_idle} of {job.resources.workers.max} workers get none"
        num_busy = rows_per_step * group_size
        if fits_on is None or fits_on(num_busy):
            yield f"{found}: set `resources.workers={num_busy}`, or raise `train.global_batch_size`"
        else:
            yield f"{found}: raise `train.global_batch_size`, since the job does not fit {num_busy} worker(s)"


def describe_workload(job: TrainJob, data: DataFacts, num_parameters: int) -> Workload:
    """What the rule for hyperparameters needs to know of `job`, whose base model has `num_parameters`."""
    # A plan counts two examples for each preference row. The rule counts one, as it does for a chunk of plain text.
    data_kind = job.method.data_kind
    is_packed = job.data.packing and not data.joined and data_kind == "answers"
    workload = Workload(
        num_examples=data.train_examples if is_packed else data.rows,
        num_sequences=max(1, round(count_epoch_samples(job, data.rows, job.global_batch_size))),
        num_eval=data.eval_examples // 2 if data_kind in ("pairs", "unpaired") else data.eval_examples,
        num_tokens=data.train_tokens,
        num_supervised_tokens=data.supervised_tokens,
        num_parameters=num_parameters,
    )
    return workload.with_method(job)


def measure_workload(job: TrainJob, prepared: PreparedTraining, num_parameters: int) -> Workload:
    """`describe_workload` for a job that has no plan yet."""
    data = summarize_data(prepared, max_length=job.data.max_length)
    return describe_workload(job, replace(data, joined=job.method.concat_mode), num_parameters)


def count_base_parameters(job: TrainJob, model: ModelFacts) -> int:
    """The parameters of a plan's `model` without those of its adapter."""
    if job.adapter.artifact_kind == "model":
        return model.parameters
    return model.parameters - model.trainable_parameters


def recommend_rate(job: TrainJob, workload: Workload) -> float:
    """The rule's learning rate for the batch size and the length that `job` has."""
    args = job.train
    chosen = choose_settings(
        workload, batch_size=job.global_batch_size, epochs=args.num_train_epochs, max_steps=args.max_steps
    )
    return chosen.learning_rate


def find_rate_warnings(job: TrainJob, workload: Workload) -> Iterator[str]:
    """Warns of a learning rate far above the rule's."""
    if not knows_rate(job) or job.train.max_steps == 0:
        return
    rate = job.train.learning_rate
    recommended = recommend_rate(job, workload)

    if rate > compute_rate_limit(workload, recommended):
        found = f"`train.learning_rate` is {rate:g}"
        setup = f"`{job.method.name}` with `{job.adapter.name}` on this model and data"
        hint = f"set `train.learning_rate={to_inline_yaml(recommended)}`"
        yield f"{found}, which is {rate / recommended:.0f} times the usual rate of {setup}: {hint}"


def count_epoch_samples(job: TrainJob, num_rows: int, rows_per_step: int) -> float:
    """Sequences trained on per epoch: those of the dataset, or the rollouts for all its prompts."""
    rollouts = job.method.rollout_config
    if rollouts is None:
        return num_rows
    return num_rows / rollouts.num_prompts * rollouts.steps_per_round(rows_per_step) * rows_per_step
