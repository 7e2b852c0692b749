"""Applies the memory estimate to a job: its largest micro-batch, its optimizer and its rollouts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from lmray.data.batching import batch
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.job import TrainJob
from lmray.models.shape import ModelShape
from lmray.train.planning.memory import (
    PlannedBatch,
    estimate_memory,
    find_worst_batch,
    get_process_bytes,
)
from lmray.train.planning.parts import count_images
from lmray.train.planning.prepare import PreparedTraining


def find_largest_batch(job: TrainJob, prepared: PreparedTraining, shape: ModelShape, dtype: str) -> PlannedBatch:
    def find_worst(sequences: batch.PackedDataset | ChunkedDataset, count: int) -> PlannedBatch:
        largest = find_worst_batch(sequences, count)
        return replace(
            largest,
            tokens=largest.tokens + job.adapter.virtual_tokens,
            eager=shape.attention == "eager",
            checkpointed=job.train.gradient_checkpointing,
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
    parts, rollouts = estimate_memory(shape, micro_batch, dtype, **settings), job.method.rollout_config
    if rollouts is None or job.resources.rollout_workers:
        return parts
    num_concurrent = min(rollouts.engine.max_batch_size, rollouts.num_prompts * rollouts.num_generations)
    cache = shape.kv_cache_bytes(dtype, rows=num_concurrent, tokens=micro_batch.tokens)
    extra = max(0, cache - parts["activations"] - parts["logits"])
    return {**parts, "answers": extra, "total": parts["total"] + extra}


def make_memory_settings(job: TrainJob, shape: ModelShape, dtype: str, device: str) -> dict[str, Any]:
    """Arguments of the memory estimate. Optimizers report their state size for float32 weights."""
    optimizer_bytes = job.train.optim.state_bytes(shape.trained_shapes) * shape.trained_bytes
    optimizer_bytes //= 4 * max(1, shape.trained)
    sizes = {"process_bytes": get_process_bytes(), "optimizer_bytes": optimizer_bytes}
    fewest = job.resources.workers.min  # the largest shards
    averages = job.train.weight_averaging is not None
    return {"dtype": dtype, "device": device, "workers": fewest, "averages_weights": averages, **sizes}
