"""Decides whether gradient checkpointing keeps attention's outputs; see `lmray.models.kernels.kept_attention`.

It changes no number, so it is no part of the run key, and every attempt of a run may decide otherwise.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from lmray.common.units import human_bytes
from lmray.job import TrainJob
from lmray.models.kernels.attention import SDPA, VARLEN
from lmray.scheduling.resources.hardware import get_worker_memory
from lmray.train.planning.memory import estimate_kept_attention_bytes
from lmray.train.planning.placement import Placement, Planner

KEPT_PART = "attention"
"""The part of a plan's memory that the kept outputs take. A plan that keeps none lacks it."""
MAX_FILLED_FRACTION = 0.8
"""Fraction of a GPU's memory that the estimate may fill with the kept outputs. It is less than a job may fill, because
running out of memory costs the steps since the last checkpoint, and the job has not asked for that risk."""
_ATTENTION_DROPOUT = re.compile(r"(attention|attn)_.*drop")


class Recomputation(NamedTuple):
    """What the backward pass of a checkpointed layer recomputes."""

    kept_bytes: int
    """The memory of the attention outputs that a worker keeps; 0 if everything is recomputed."""
    reason: str


def choose_recomputation(job: TrainJob, planner: Planner, placement: Placement, *, total_bytes: int) -> Recomputation:
    """The choice for a GPU job with gradient checkpointing, whose workers need `total_bytes` for all else."""
    obstacle = _find_obstacle(job, planner, placement)
    if obstacle:
        return Recomputation(0, f"whole layers: {obstacle}")

    resources = job.resources
    capacity = get_worker_memory(
        planner.machines, workers=resources.workers.max, on_gpu=True, share=resources.gpu_fraction
    )
    if capacity is None:
        return Recomputation(0, "whole layers: the size of a GPU is unknown")

    kept_bytes = estimate_kept_attention_bytes(planner.shape, placement.micro_batch, planner.dtype)
    size = human_bytes(kept_bytes)
    if total_bytes + kept_bytes > MAX_FILLED_FRACTION * capacity:
        limit = f"{MAX_FILLED_FRACTION:.0%} of {human_bytes(capacity)}"
        return Recomputation(0, f"whole layers: keeping attention's outputs ({size}) would fill more than {limit}")
    return Recomputation(kept_bytes, f"layers without their attention: there is room for its outputs ({size})")


def _find_obstacle(job: TrainJob, planner: Planner, placement: Placement) -> str | None:
    """The reason why the job cannot keep attention's outputs, whatever its memory; None if it can."""
    attention = planner.attention or planner.shape.attention
    if job.train.activation_offloading:
        return "`activation_offloading` keeps nothing of a layer on the GPU"
    if job.train.torch_compile:
        return "`torch_compile` compiles the recomputation"
    if placement.sharding.owns_backward:
        return f"`{placement.sharding.name}` runs the backward pass"
    if attention not in (VARLEN, SDPA):
        return f"the outputs of `{attention}` cannot be kept"
    if job.method.pooling:
        return "keeping attention's outputs is not verified for embedders and rerankers"
    if planner.prepared.packing_support.traits is None:
        return "the model's code does not use the attention functions of `transformers`"

    settings = vars(planner.prepared.load_config(job).get_text_config())
    if any(value and _ATTENTION_DROPOUT.search(name) for name, value in settings.items()):
        return "the model has attention dropout"
    return None


def replace_kept_memory(memory: Mapping[str, int], kept_bytes: int) -> Mapping[str, int]:
    """`memory`, by part and in `total`, with `kept_bytes` of attention's outputs in place of those that it has."""
    parts = {name: size for name, size in memory.items() if name not in (KEPT_PART, "total")}
    if kept_bytes:
        parts[KEPT_PART] = kept_bytes
    return parts | {"total": memory["total"] - memory.get(KEPT_PART, 0) + kept_bytes}
