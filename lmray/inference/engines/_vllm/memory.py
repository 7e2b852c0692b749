"""vLLM's memory limit. Without one it takes nearly all of a GPU, or of a node's RAM."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import psutil
import torch

from lmray.inference.engines._footprint import count_cache_bytes, count_stored_bytes
from lmray.inference.engines._vllm.arguments import Parallelism, has_option
from lmray.inference.engines.base import MAX_GPU_UTILIZATION, Placement, get_model_folder

if TYPE_CHECKING:
    from lmray.inference.engines._vllm.options import VllmOptions
    from lmray.models.types import HFModel

UTILIZATION = "--gpu-memory-utilization"
CACHE_BYTES = "--kv-cache-memory-bytes"
BLOCK_TOKENS = 128
"""vLLM allocates the KV cache in blocks of up to this many tokens."""
OVERHEAD_BYTES = 3 * 2**30
"""Room for activations, CUDA graphs and adapters. If less is free, vLLM measures them and sizes its cache itself."""


def list_memory_options(
    engine: VllmOptions, model: HFModel, parallelism: Parallelism, placement: Placement
) -> list[str]:
    """The options for the `Vllm` config `engine`. Whole reserved GPUs are filled, for the prefix cache. Elsewhere the
    KV cache is the plan's: `max_batch_size` sequences of `max_length` tokens, or as much of that as is free."""
    if has_option(engine.arguments, UTILIZATION, CACHE_BYTES):
        return []
    if placement.num_gpus >= 1:
        return [UTILIZATION, str(MAX_GPU_UTILIZATION)]
    weights, cache = _count_device_bytes(engine, model, parallelism)
    if not torch.cuda.device_count():
        spare = psutil.virtual_memory().available // parallelism.num_devices - weights
        return [CACHE_BYTES, str(min(cache, max(spare // 2, cache // engine.max_batch_size)))]
    torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info(placement.device)
    limit = MAX_GPU_UTILIZATION * min(free, total * (placement.num_gpus or 1))
    if weights + cache + OVERHEAD_BYTES > limit:
        return [UTILIZATION, f"{limit / total:.4f}"]
    # With a size for the cache, vLLM reads the fraction only to check that this much is free.
    return [CACHE_BYTES, str(cache), UTILIZATION, f"{(weights + cache + OVERHEAD_BYTES) / total:.4f}"]


def _count_device_bytes(engine: VllmOptions, model: HFModel, parallelism: Parallelism) -> tuple[int, int]:
    """One device's part of the weights and of a full KV cache."""
    config = model.config.get_text_config()
    weights = count_stored_bytes(get_model_folder(model), model.config) or sum(one.nbytes for one in model.parameters())
    num_tokens = math.ceil(engine.max_length / BLOCK_TOKENS) * BLOCK_TOKENS
    num_seqs = engine.max_batch_size + 1  # vLLM keeps a block for itself, and pads recurrent states
    cache = num_seqs * count_cache_bytes(config, num_tokens, model.dtype.itemsize)
    heads = getattr(config, "num_key_value_heads", None) or parallelism.tensor  # further devices replicate them
    return weights // parallelism.num_shards, cache // (parallelism.pipeline * min(parallelism.tensor, heads))
