"""Applies the memory estimate to a job: its largest micro-batch, its optimizer, its rollouts and its evaluation."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from lmray.data.batching import batch
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.job import TrainJob
from lmray.models.kernels.length_buckets import round_up_to_bucket
from lmray.models.shape import ModelShape
from lmray.train.planning.evaluation import list_unsharded_tasks
from lmray.train.planning.memory import (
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
    job: TrainJob, prepared: PreparedTraining, shape: ModelShape, dtype: str, *, padding_free: bool = False
) -> PlannedBatch:
    pads = bool(job.resources.gpus_per_worker) and not padding_free

    def find_worst(sequences: batch.PackedDataset | ChunkedDataset, count: int) -> PlannedBatch:
        largest = find_worst_batch(sequences, count)
        return replace(
            largest,
            tokens=(round_up_to_bucket(largest.tokens) if pads else largest.tokens) + job.adapter.virtual_tokens,
            packed=largest.packed and not padding_free,
            padding_free=padding_free,
            eager=shape.attention == "eager" and not padding_free,
            checkpointed=job.train.gradient_checkpointing,
            offloaded=job.train.activation_offloading,
            context_parallel=job.sharding.context_parallel_size,
            distilled=job.method.distills,
            teacher=prepared.teacher.get_shape(dtype) if prepared.teacher else None,
            image_tokens=count_images(prepared).max_sequence_tokens,
        )

    largest = find_worst(prepared.sequences, job.train.per_device_train_batch_size)
    if rollouts := job.method.rollout_config:
        longest_prompt = int((prepared.sequences.lengths - prepared.sequences.supervised).max())
        tokens = min(job.data.max_length, longest_prompt + rollouts.max_tokens)
        return replace(largest, tokens=tokens, supervised=rollouts.max_tokens)
    if not job.method.is_generative:
        return replace(largest, supervised=2)  # one score at the end of each completion
    if not prepared.search_sequences:
        return largest
    return replace(largest, search=replace(find_worst(prepared.search_sequences, 1), searched=True))


def estimate_job_memory(
    job: TrainJob, shape: ModelShape, micro_batch: PlannedBatch, dtype: str, **settings: Any
) -> dict[str, int]:
    """`estimate_memory`, plus the KV cache's excess over a step if the worker samples rollouts itself."""
    parts = estimate_memory(shape, micro_batch, dtype, **settings)
    rollouts = job.method.rollout_config
    if rollouts is None or job.resources.rollout_workers:
        return parts
    num_concurrent = min(rollouts.engine.max_batch_size, rollouts.num_prompts * rollouts.num_generations)
    if settings["device"] == "cpu":
        needed = shape.kv_cache_bytes(dtype, rows=num_concurrent, tokens=micro_batch.tokens)
    else:  # each prompt also stays in the prefix cache
        num_prompts = -(-rollouts.num_prompts // settings["workers"])
        needed = estimate_generation_bytes(shape, dtype, rows=num_concurrent, tokens=micro_batch.tokens)
        needed += shape.kv_cache_bytes(dtype, rows=num_prompts, tokens=micro_batch.tokens - rollouts.max_tokens)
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
    """`parts`, on a GPU with the excess of evaluation over training if it has one. Validation rows are packed even if
    the training rows are not; some tasks run on the unsharded model, once the optimizer is freed."""
    rows = prepared.eval_sequences
    if not job.resources.gpus_per_worker or not len(rows):
        return parts
    largest = find_worst_batch(rows, min(len(rows), job.train.per_device_train_batch_size))
    largest = largest if job.method.is_generative else replace(largest, supervised=training.supervised)
    has_mask = largest.packed and not training.padding_free
    batch = replace(largest, packed=has_mask, eager=training.eager, image_tokens=training.image_tokens)
    needed = 0 if job.method.rollout_config else estimate_forward_bytes(shape, batch, dtype)
    extra = needed // training.context_parallel - parts["activations"] - parts["logits"]
    tasks = list_unsharded_tasks(job, loading)
    if any(task.needs == "answers" for task in tasks):
        args = job.evaluate
        lengths = rows.table.lengths
        count = min(args.batch_size, args.max_examples or len(lengths), len(lengths))
        tokens = int(lengths.max()) + args.max_new_tokens
        needed = max(needed, estimate_generation_bytes(shape, dtype, rows=count, tokens=tokens))
    if tasks:
        weights = shape.loaded_bytes if "gathered" in parts and job.kept == "model" else shape.weights_bytes
        extra = max(extra, weights + parts["process"] + needed - parts["total"])
    without_total = {name: size for name, size in parts.items() if name != "total"}
    return {**without_total, "evaluation": extra, "total": parts["total"] + extra} if extra > 0 else parts


def make_memory_settings(job: TrainJob, shape: ModelShape, dtype: str, device: str) -> dict[str, Any]:
    """Arguments of the memory estimate. Optimizers report their state size for float32 weights."""
    optimizer_bytes = job.train.optim.state_bytes(shape.trained_shapes) * shape.trained_bytes
    optimizer_bytes //= 4 * max(1, shape.trained)
    sizes = {"process_bytes": get_process_bytes(), "optimizer_bytes": optimizer_bytes}
    fewest = job.resources.workers.min  # the largest shards
    averages = job.train.weight_averaging is not None
    return {"dtype": dtype, "device": device, "workers": fewest, "averages_weights": averages, **sizes}
