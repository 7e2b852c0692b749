"""Fits a model to a replica's GPU before a node starts. It assumes the best GPU that a replica may get, so that it
refuses only what cannot start; `native` cuts its cache further on a smaller one.

The driver imports this file, so what needs torch is imported where it is used.
"""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.common.units import human_bytes
from lmray.errors import CapacityError
from lmray.inference.engines._vllm.arguments import get_option_name, has_option, read_number
from lmray.inference.engines._vllm.defaults import Gpu, GpuDefaults
from lmray.inference.engines.base import MAX_GPU_UTILIZATION
from lmray.inference.engines.native import Native
from lmray.inference.engines.pooling import Pooling
from lmray.inference.engines.vllm import Vllm
from lmray.job.serve import SingleModelJob
from lmray.models.pooling.spec import get_pooling_task

if TYPE_CHECKING:
    from transformers import PreTrainedModel

MAX_WEIGHTS_FRACTION = 0.8
"""A hint asks for so many GPUs that the weights take at most this part of them."""
_WEIGHTS_OPTIONS = re.compile(
    r"quantiz|offload|load-format|loader|hf-overrides|hf-config|expert|data-parallel|context-parallel"
    r"|language-model-only|limit-mm|^(-q|-ep|-dp|-pcp|--config)$"
)
"""vLLM's options with which a GPU may hold less than its share of the stored weights."""
_CACHE_OPTIONS = re.compile(r"kv-|cache-dtype|gpu-blocks")
"""Those with which a sequence may take less of the GPU than in the model's dtype."""
_UTILIZATION = "--gpu-memory-utilization"


def fit_to_gpu(job: SingleModelJob, model: PreTrainedModel, gpu: Gpu | None) -> GpuDefaults | None:
    """The sizes with which the KV cache of `native` fits on `gpu`; None if it fits as it is, and for other engines.
    `model` has no weights. Raises CapacityError if the weights do not fit, or leave no room for a sequence."""
    from lmray.inference.engines._footprint import count_cache_bytes
    from lmray.inference.engines._native.memory import count_sequences

    engine = job.engine.fit_to(model)
    if gpu is None or not isinstance(engine, Native | Pooling | Vllm):
        return None
    if isinstance(engine, Vllm) and _has_match(engine, _WEIGHTS_OPTIONS):
        return None

    config = model.config.get_text_config()
    dtype = job.model.dtype
    if dtype == "auto":
        dtype = "bfloat16" if gpu.has_bfloat16 else "float32"
    dtype, _ = engine.choose_gpu_dtype(dtype, config)
    item_bytes = 4 if dtype == "float32" else 2
    weights_bytes = _count_weights_bytes(job, model, item_bytes)
    num_gpus = engine.count_gpus(math.ceil(job.resources.num_gpus), config)
    fraction = job.resources.gpu_fraction
    limit = f"{num_gpus * fraction:g} {gpu.name}"
    if isinstance(engine, Vllm):
        fraction = _find_utilization(engine, fraction)
        limit += f", at vLLM's `{_UTILIZATION}` of {fraction:g}"
    usable_bytes = int(num_gpus * fraction * gpu.memory_bytes)
    free_bytes = usable_bytes - weights_bytes
    allowed = f"{human_bytes(usable_bytes)} on {limit}"
    if free_bytes <= 0:
        found = f"its weights take {human_bytes(weights_bytes)}, which leaves no GPU memory for a KV cache"
        hint = _suggest_gpus(job, weights_bytes, gpu)
        raise CapacityError(f"model `{job.model.source}`", found, allowed=allowed, hint=hint)
    if get_pooling_task(model.config):
        return None
    if isinstance(engine, Vllm) and (_has_match(engine, _CACHE_OPTIONS) or hasattr(config, "kv_lora_rank")):
        return None  # with latent attention, it caches the compressed keys and values

    sequence_bytes = count_cache_bytes(config, engine.max_length, item_bytes)
    if sequence_bytes > free_bytes:
        found = f"the KV cache of one sequence of {engine.max_length} tokens takes {human_bytes(sequence_bytes)}"
        found += f", beside {human_bytes(weights_bytes)} of weights"
        hint = f"lower it, or {_suggest_gpus(job, weights_bytes + sequence_bytes, gpu)}"
        raise CapacityError("engine.max_length", found, allowed=allowed, hint=hint)
    if not isinstance(engine, Native):
        return None

    num_sequences = count_sequences(sequence_bytes, free_bytes=free_bytes, total_bytes=gpu.memory_bytes)
    sizes = engine.choose_cache_sizes(model, num_sequences)
    if sizes and job.model.quantization:  # unlike `model`, the quantized one will run without paged attention
        sizes = {"max_batch_size": min(num_sequences, engine.max_batch_size)}
    return GpuDefaults(gpu, sizes, num_sequences, may_drop_lora=False) if sizes else None


def _has_match(engine: Vllm, options: re.Pattern[str]) -> bool:
    return any(options.search(get_option_name(argument)) for argument in engine.arguments)


def _find_utilization(engine: Vllm, gpu_fraction: float) -> float:
    """The part of each GPU that vLLM may fill. A fixed size of its cache overrides the limit."""
    if has_option(engine.arguments, "--kv-cache-memory-bytes", "--num-gpu-blocks-override"):
        return 1.0
    if has_option(engine.arguments, _UTILIZATION):
        return read_number(engine.arguments, _UTILIZATION) or 1.0
    return MAX_GPU_UTILIZATION * gpu_fraction


def _count_weights_bytes(job: SingleModelJob, model: PreTrainedModel, item_bytes: int) -> int:
    from lmray.inference.engines._footprint import count_stored_bytes
    from lmray.models.shape import read_shape

    folder = Path(str(model.name_or_path))
    if job.model.quantization:
        dtype = "float32" if item_bytes == 4 else "bfloat16"
        pooling = get_pooling_task(model.config)
        return read_shape(folder, dtype=dtype, quantization=job.model.quantization, pooling=pooling).weights_bytes

    # The built-in engines dequantize pre-quantized weights as they load them.
    stored_bytes = None if job.engine.needs_weights else count_stored_bytes(folder, model.config)
    return stored_bytes or item_bytes * sum(one.numel() for one in model.parameters())


def _suggest_gpus(job: SingleModelJob, num_bytes: int, gpu: Gpu) -> str:
    """Tensor parallelism divides the attention heads, so the hint is a power of two."""
    num_gpus = 1
    while num_gpus * gpu.memory_bytes * MAX_WEIGHTS_FRACTION < num_bytes:
        num_gpus *= 2
    if isinstance(job.engine, Vllm) and num_gpus <= job.resources.num_gpus:
        return f"raise `{_UTILIZATION}` in `engine.arguments`"
    settings = f"resources.gpus_per_worker={num_gpus}"
    if not job.engine.spans_gpus:
        return f"set `engine=vllm {settings}`, or use larger GPUs"
    return f"set `{settings}`, or use larger GPUs or a quantized model"
