"""Applies the memory estimate to a job: its largest micro-batch, its optimizer, its rollouts and its evaluation."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from lmray.components.methods.atp import Atp
from lmray.components.tasks.base import Task
from lmray.data.batching import batch
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.job import TrainJob
from lmray.job.ending import narrow_to_ending
from lmray.models.kernels.attention import SDPA
from lmray.models.kernels.length_buckets import round_up_to_bucket
from lmray.models.shape import ModelShape
from lmray.scheduling.resources.hardware import Machine
from lmray.train.planning.evaluation import list_unsharded_tasks
from lmray.train.planning.facts import EndingFacts
from lmray.train.planning.kernels import emulates_bfloat16, has_flash_kernel
from lmray.train.planning.memory import (
    FLOAT32_BYTES,
    PlannedBatch,
    estimate_forward_bytes,
    estimate_generation_bytes,
    estimate_memory,
    find_worst_batch,
    get_process_bytes,
)
from lmray.train.planning.parts import count_images
from lmray.train.planning.prepare import PreparedTraining


def find_largest_batch(
    job: TrainJob,
    prepared: PreparedTraining,
    shape: ModelShape,
    dtype: str,
    *,
    padding_free: bool = False,
    machines: Sequence[Machine] = (),
) -> PlannedBatch:
    """The micro-batch of `job` that needs the most memory on `machines`, with the settings that affect how much."""
    uses_sdpa = bool(job.resources.num_gpus) and not padding_free and shape.attention == SDPA
    pads_to_bucket = bool(job.resources.num_gpus) and not padding_free

    def find_worst(sequences: batch.PackedDataset | ChunkedDataset, count: int) -> PlannedBatch:
        largest = find_worst_batch(sequences, count)
        tokens = round_up_to_bucket(largest.tokens) if pads_to_bucket else largest.tokens
        return replace(
            largest,
            tokens=tokens + job.adapter.virtual_tokens,
            packed=largest.packed and not padding_free,
            padding_free=padding_free,
            eager=shape.attention == "eager" and not padding_free,
            checkpointed=bool(job.train.gradient_checkpointing),
            offloaded=job.train.activation_offloading,
            context_parallel=job.sharding.context_parallel_size,
            distilled=job.method.distills,
            teacher=prepared.teacher.get_shape(dtype) if prepared.teacher else None,
            image_tokens=count_images(prepared).max_sequence_tokens,
            lacks_flash=uses_sdpa and not has_flash_kernel(machines, dtype),
            emulates_bfloat16=uses_sdpa and emulates_bfloat16(machines, dtype),
            dora=getattr(job.adapter, "use_dora", False),
            ia3=job.adapter.name == "ia3",
            pooled=job.method.pooling is not None,
        )

    largest = find_worst(prepared.sequences, job.micro_batch_size)

    # An online method trains on completions that do not exist yet, so assume the longest that it may sample.
    rollouts = job.method.rollout_config
    if rollouts and rollouts.episodes:  # its prompt has tools and an observation, which the data does not
        return replace(largest, tokens=job.data.max_length, supervised=rollouts.max_tokens)
    if rollouts:
        longest_prompt = int((prepared.sequences.lengths - prepared.sequences.supervised).max())
        tokens = min(job.data.max_length, longest_prompt + rollouts.max_tokens)
        return replace(largest, tokens=tokens, supervised=rollouts.max_tokens)

    if not job.method.is_generative:
        return replace(largest, supervised=2)  # one score at the end of each completion of a pair

    if prepared.search_sequences:
        search = replace(find_worst(prepared.search_sequences, count=1), searched=True)
        if isinstance(job.method, Atp) and job.method.search_loss == "all_tokens":
            search = replace(search, supervised=search.tokens)
        return replace(largest, search=search)
    return largest


def estimate_job_memory(
    job: TrainJob, shape: ModelShape, micro_batch: PlannedBatch, dtype: str, **settings: Any
) -> dict[str, int]:
    """The result of `estimate_memory` for `settings`. If the worker samples rollouts itself, the part `answers` is what
    that needs beyond a training step."""
    parts = estimate_memory(shape, micro_batch, dtype, **settings)
    rollouts = job.method.rollout_config
    if rollouts is None or job.resources.rollout_workers:
        return parts

    num_concurrent = min(rollouts.engine.max_batch_size, rollouts.num_prompts * rollouts.num_generations)
    if settings["device"] == "cpu":
        needed = shape.kv_cache_bytes(dtype, rows=num_concurrent, tokens=micro_batch.tokens)
    else:
        needed = estimate_generation_bytes(shape, dtype, rows=num_concurrent, tokens=micro_batch.tokens)
        # Each of the worker's prompts also stays in the prefix cache.
        num_prompts = math.ceil(rollouts.num_prompts / settings["workers"])
        needed += shape.kv_cache_bytes(dtype, rows=num_prompts, tokens=micro_batch.tokens - rollouts.max_tokens)

    # Sampling runs between steps, when the memory of their activations and logits is free.
    extra = max(0, needed - parts["activations"] - parts["logits"])
    return {**parts, "answers": extra, "total": parts["total"] + extra}


def add_evaluation_memory(
    parts: dict[str, int],
    job: TrainJob,
    prepared: PreparedTraining,
    shape: ModelShape,
    training: PlannedBatch,
    dtype: str,
    *,
    loading: str = "whole",
) -> dict[str, int]:
    """`parts` with one more, `evaluation`, if evaluating needs more of a GPU's memory than training does."""
    sequences = prepared.eval_sequences
    if not job.resources.num_gpus or not len(sequences):
        return parts

    # Validation runs between steps, when the memory of their activations and logits is free.
    eval_batch = _find_largest_eval_batch(job, sequences, training)
    needed = 0 if job.method.rollout_config else estimate_forward_bytes(shape, eval_batch, dtype)
    extra = needed // training.context_parallel - parts["activations"] - parts["logits"]

    # So does the task of `train.metric_for_best_model`, beside the optimizer's state.
    if (task := job.validation_task) is not None:
        task_bytes = _estimate_task_bytes(job, [task], prepared, shape, eval_batch, dtype)
        extra = max(extra, task_bytes - parts["activations"] - parts["logits"])

    # After training, some tasks run on the unsharded model. The optimizer is freed by then, so their peak is compared
    # with the total of training.
    tasks = list_unsharded_tasks(job, loading)
    if tasks:
        needed = max(needed, _estimate_task_bytes(job, tasks, prepared, shape, eval_batch, dtype))
        was_sharded = "gathered" in parts
        weights = shape.loaded_bytes if was_sharded and job.artifact_kind == "model" else shape.weights_bytes
        extra = max(extra, weights + parts["process"] + needed - parts["total"])

    if extra <= 0:
        return parts
    without_total = {name: size for name, size in parts.items() if name != "total"}
    return {**without_total, "evaluation": extra, "total": parts["total"] + extra}


def plan_ending(
    parts: dict[str, int],
    job: TrainJob,
    prepared: PreparedTraining,
    shape: ModelShape,
    training: PlannedBatch,
    dtype: str,
    *,
    loading: str,
) -> EndingFacts:
    """The workers and the memory of the ending, for a training whose memory has these `parts`."""
    tasks = list_unsharded_tasks(job, loading)
    needed = 0
    if job.evaluate.tasks and len(prepared.eval_sequences):
        eval_batch = _find_largest_eval_batch(job, prepared.eval_sequences, training)
        forward_bytes = estimate_forward_bytes(shape, eval_batch, dtype)
        needed = max(forward_bytes, _estimate_task_bytes(job, tasks, prepared, shape, eval_batch, dtype))

    # A sharded model is loaded whole only for the tasks that its shards cannot run.
    weights = parts["weights"] + parts.get("gathered", 0)
    if tasks and "gathered" in parts:
        weights = shape.loaded_bytes if job.artifact_kind == "model" else shape.weights_bytes
    workers = narrow_to_ending(job, loading).resources.workers.min
    return EndingFacts(workers=workers, memory_bytes=weights + parts["process"] + needed)


def _estimate_task_bytes(
    job: TrainJob,
    tasks: Sequence[Task],
    prepared: PreparedTraining,
    shape: ModelShape,
    eval_batch: PlannedBatch,
    dtype: str,
) -> int:
    """A GPU's peak beyond the weights while `tasks` generate or retrieve; 0 for other tasks."""
    if any(task.generates for task in tasks):
        return _estimate_completion_bytes(job, prepared.eval_sequences, shape, dtype)
    if job.method.pooling:  # retrieval has a batch size of its own
        longest = int(max(prepared.train.examples.lengths.max(), prepared.eval.examples.lengths.max()))
        texts = replace(eval_batch, count=job.evaluate.batch_size, tokens=longest)
        return estimate_forward_bytes(shape, texts, dtype)
    return 0


def _find_largest_eval_batch(job: TrainJob, sequences: batch.PackedDataset, training: PlannedBatch) -> PlannedBatch:
    """The validation batch that needs the most memory. It may exceed the largest `training` batch, because validation
    sequences are packed even if the training sequences are not."""
    largest = find_worst_batch(sequences, min(len(sequences), job.micro_batch_size))
    if not job.method.is_generative:
        largest = replace(largest, supervised=training.supervised)
    has_mask = largest.packed and not training.padding_free
    return replace(
        largest,
        packed=has_mask,
        eager=training.eager,
        image_tokens=training.image_tokens,
        lacks_flash=training.lacks_flash,
        emulates_bfloat16=training.emulates_bfloat16,
    )


def _estimate_completion_bytes(job: TrainJob, sequences: batch.PackedDataset, shape: ModelShape, dtype: str) -> int:
    """A GPU's peak while it generates one batch of completions for the validation examples in `sequences`."""
    args = job.evaluate
    lengths = sequences.table.lengths
    batch_size = min(args.batch_size, args.max_examples or len(lengths), len(lengths))
    tokens = int(lengths.max()) + args.max_new_tokens
    if any(task.needs == "episodes" for task in args.tasks):
        batch_size = args.batch_size
        tokens = max(tokens, job.data.max_length)
    return estimate_generation_bytes(shape, dtype, rows=batch_size, tokens=tokens)


def make_memory_settings(job: TrainJob, shape: ModelShape, dtype: str, device: str) -> dict[str, Any]:
    """The keyword arguments of `estimate_memory` that are the same for every sharding strategy."""
    # An optimizer reports its state's size for float32 weights, so scale that to the dtype of the trained ones.
    float32_state_bytes = job.train.optim.state_bytes(shape.trained_shapes)
    float32_weight_bytes = FLOAT32_BYTES * max(1, shape.trained)
    optimizer_bytes = float32_state_bytes * shape.trained_bytes // float32_weight_bytes

    return {
        "dtype": dtype,
        "device": device,
        "workers": job.resources.workers.min,  # the fewest workers have the largest shards
        "averages_weights": job.train.weight_averaging is not None,
        "process_bytes": get_process_bytes(),
        "optimizer_bytes": optimizer_bytes,
    }
