"""Fits a model to a replica's GPU before a node starts. It assumes the best GPU that a replica may get, so that it
refuses only what cannot start; `native` cuts its cache further on a smaller one.

The driver imports this file, so what needs torch is imported where it is used.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.engines._vllm.defaults import Gpu, GpuDefaults
from lmray.engines.native import Native
from lmray.engines.pooling import Pooling
from lmray.engines.vllm import Vllm
from lmray.errors import CapacityError
from lmray.job.serve import SingleModelJob
from lmray.models.pooling.spec import get_pooling_task
from lmray.units import human_bytes

if TYPE_CHECKING:
    from transformers import PreTrainedModel

MAX_WEIGHTS_FRACTION = 0.8
"""A hint asks for so many GPUs that the weights take at most this part of them."""


def fit_to_gpu(job: SingleModelJob, model: PreTrainedModel, gpu: Gpu | None) -> GpuDefaults | None:
    """The sizes with which the KV cache of `native` fits on `gpu`; None if it fits as it is, and for other engines.
    `model` has no weights. Raises CapacityError if the weights do not fit, or leave `native` no room for a sequence."""
    from lmray.engines._footprint import count_cache_bytes  # noqa: PLC0415
    from lmray.engines._native.memory import count_sequences  # noqa: PLC0415

    engine = job.engine.fit_to(model)
    if gpu is None or not isinstance(engine, Native | Pooling | Vllm):
        return None
    if isinstance(engine, Vllm) and engine.arguments:  # they may quantize or offload the weights
        return None

    config = model.config.get_text_config()
    dtype = job.model.dtype
    if dtype == "auto":
        dtype = "bfloat16" if gpu.has_bfloat16 else "float32"
    dtype, _ = engine.choose_gpu_dtype(dtype, config)
    item_bytes = 4 if dtype == "float32" else 2
    weights_bytes = _count_weights_bytes(job, model, item_bytes)
    num_gpus = engine.count_gpus(math.ceil(job.resources.num_gpus), config) * job.resources.gpu_fraction
    free_bytes = int(num_gpus * gpu.memory_bytes) - weights_bytes
    allowed = f"{human_bytes(int(num_gpus * gpu.memory_bytes))} on {num_gpus:g} {gpu.name}"
    if free_bytes <= 0:
        found = f"its weights take {human_bytes(weights_bytes)}, which leaves no GPU memory for a KV cache"
        hint = _suggest_gpus(job, weights_bytes, gpu)
        raise CapacityError(f"model `{job.model.source}`", found, allowed=allowed, hint=hint)
    if not isinstance(engine, Native):
        return None

    sequence_bytes = count_cache_bytes(config, engine.max_length, item_bytes)
    if sequence_bytes > free_bytes:
        found = f"the KV cache of one sequence of {engine.max_length} tokens takes {human_bytes(sequence_bytes)}"
        found += f", beside {human_bytes(weights_bytes)} of weights"
        hint = f"lower it, or {_suggest_gpus(job, weights_bytes + sequence_bytes, gpu)}"
        raise CapacityError("engine.max_length", found, allowed=allowed, hint=hint)
    num_sequences = count_sequences(sequence_bytes, free_bytes=free_bytes, total_bytes=gpu.memory_bytes)
    sizes = engine.choose_cache_sizes(model, num_sequences)
    if sizes and job.model.quantization:  # unlike `model`, the quantized one will run without paged attention
        sizes = {"max_batch_size": min(num_sequences, engine.max_batch_size)}
    return GpuDefaults(gpu, sizes, num_sequences, may_drop_lora=False) if sizes else None


def _count_weights_bytes(job: SingleModelJob, model: PreTrainedModel, item_bytes: int) -> int:
    from lmray.engines._footprint import count_stored_bytes  # noqa: PLC0415
    from lmray.models.shape import read_shape  # noqa: PLC0415

    folder = Path(str(model.name_or_path))
    if job.model.quantization:
        dtype = "float32" if item_bytes == 4 else "bfloat16"
        pooling = get_pooling_task(model.config)
        return read_shape(folder, dtype=dtype, quantization=job.model.quantization, pooling=pooling).weights_bytes
    return count_stored_bytes(folder, model.config) or item_bytes * sum(one.numel() for one in model.parameters())


def _suggest_gpus(job: SingleModelJob, num_bytes: int, gpu: Gpu) -> str:
    """Tensor parallelism divides the attention heads, so the hint is a power of two."""
    num_gpus = 1
    while num_gpus * gpu.memory_bytes * MAX_WEIGHTS_FRACTION < num_bytes:
        num_gpus *= 2
    settings = f"resources.gpus_per_worker={num_gpus}"
    if not job.engine.spans_gpus:
        settings = f"engine=vllm {settings}"
    return f"set `{settings}`, or use larger GPUs or a quantized model"
