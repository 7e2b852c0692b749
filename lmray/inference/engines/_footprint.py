"""Per-GPU dtype and memory estimate for inference, computed without reading weights."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.inference.engines.base import EngineConfig
from lmray.models.loading.hub_models import list_shards, read_headers
from lmray.models.loading.load import load_config
from lmray.models.loading.quantization import get_stored_settings
from lmray.models.merge_rounding import FLOAT32_REASON, needs_float32
from lmray.models.pooling.spec import find_pooling_task
from lmray.models.precision import choose_common_dtype
from lmray.models.shape import DTYPE_BYTES, read_shape
from lmray.models.transformers_internals import get_layer_types_and_kwargs
from lmray.scheduling.resources.hardware import Machine

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


@dataclass(frozen=True)
class Footprint:
    dtype: str
    reason: str
    """The reason for choosing `dtype`."""
    num_gpus: int
    """GPUs that the model is split across; 1 if it is not split."""
    weights_bytes: int
    cache_bytes: int
    """Size of a full KV cache, with the states of recurrent layers."""


def estimate_footprint(
    job: Any, folder: Path, machines: Sequence[Machine], *, num_seqs: int, num_tokens: int
) -> Footprint:
    """Estimate the footprint of the model in `folder` for `num_seqs` sequences of `num_tokens`. `job` has `model`,
    `resources` and optionally `engine`. Raises ConfigError if the engine cannot run it on the GPUs of `machines`."""
    engine: EngineConfig | None = getattr(job, "engine", None)
    gpus = job.resources.num_gpus
    trust_remote_code = job.model.trust_remote_code
    planned, reason = choose_common_dtype(job.model.dtype, machines, on_gpu=gpus > 0)
    if job.model.dtype == "auto" and needs_float32(folder):
        planned = "float32"
        reason = FLOAT32_REASON
    dtype = planned
    num_gpus = 1
    pooling = engine.choose_pooling(folder, job.model.source) if engine is not None else None
    if job.kind == "evaluate" and any(task.needs in ("pooling", "decisions") for task in job.evaluate.tasks):
        pooling = find_pooling_task(folder)
    whole_config = load_config(folder, trust_remote_code=trust_remote_code, pooling=pooling)
    config = whole_config.get_text_config()
    if engine is not None and (own := engine.weight_format) is not None:
        full_bytes = read_shape(folder, dtype="float32", trust_remote_code=trust_remote_code).weights_bytes
        cache = num_seqs * count_cache_bytes(config, num_tokens, own.cache_item_bytes)
        return Footprint(own.name, own.reason, 1, int(full_bytes * own.bits_per_weight / 32), cache)
    if engine is not None and gpus:
        dtype, why = engine.choose_gpu_dtype(planned, config)
        num_gpus = engine.count_gpus(math.ceil(gpus), config)
        reason = f"instead of {planned} ({reason}): {why}" if why else reason
    sized_as = "bfloat16" if dtype == "float16" else dtype
    shape = read_shape(
        folder,
        dtype=sized_as,
        quantization=job.model.quantization,
        trust_remote_code=trust_remote_code,
        pooling=pooling,
    )
    cache = 0 if pooling else num_seqs * count_cache_bytes(config, num_tokens, DTYPE_BYTES[sized_as])
    stored = count_stored_bytes(folder, whole_config) if engine is not None and not engine.needs_weights else None
    weights = stored or shape.weights_bytes
    return Footprint(dtype, reason, num_gpus, math.ceil(weights / num_gpus), math.ceil(cache / num_gpus))


def count_stored_bytes(folder: Path | str, config: PreTrainedConfig) -> int | None:
    """Size of a pre-quantized model's tensors, which a server loads as they are; None for another model."""
    if not get_stored_settings(config):
        return None
    files = read_headers(Path(folder), list_shards(Path(folder))).values()
    return sum(math.prod(tensor.shape) * _count_bits(tensor.dtype) for file in files for tensor in file.values()) // 8


def _count_bits(dtype: str) -> int:
    """The bits of a dtype that is named as in safetensors: `BF16`, `F8_E4M3`, `BOOL`."""
    return int(match[0]) if (match := re.search(r"\d+", dtype)) else 8


def count_cache_bytes(config: PreTrainedConfig, num_tokens: int, item_bytes: int, *, step_tokens: int = 0) -> int:
    """Cache size of one sequence, for a language model's `config`. A sliding layer holds only its window and
    `step_tokens`, a recurrent one a state of fixed size, and one that shares another's keys and values nothing."""
    total = 0
    for layer_type, arguments, layer in zip(*get_layer_types_and_kwargs(config), config.per_layer_config, strict=False):
        if "number_of_states" in arguments:
            total += _count_state_bytes(layer, item_bytes)
        if layer_type not in ("dummy", "conv", "linear_attention"):
            heads = layer.num_attention_heads
            head_dim = getattr(layer, "head_dim", None) or layer.hidden_size // heads
            width = (getattr(layer, "num_key_value_heads", None) or heads) * head_dim
            window = arguments.get("sliding_window") or num_tokens
            total += 2 * width * item_bytes * min(num_tokens, window + step_tokens)
    return total


def _count_state_bytes(layer: PreTrainedConfig, item_bytes: int) -> int:
    """Size of a layer's convolutional state, and of its recurrent state, which is in float32."""
    if hasattr(layer, "linear_num_value_heads"):  # Gated DeltaNet
        values = layer.linear_num_value_heads * layer.linear_value_head_dim
        channels = values + 2 * layer.linear_num_key_heads * layer.linear_key_head_dim
        return channels * layer.linear_conv_kernel_dim * item_bytes + 4 * values * layer.linear_key_head_dim
    if hasattr(layer, "conv_L_cache"):  # LFM2
        return layer.hidden_size * layer.conv_L_cache * item_bytes
    channels = layer.hidden_size * getattr(layer, "mamba_expand", 2)  # others: as Mamba-2, by default with its sizes
    return channels * (getattr(layer, "mamba_d_conv", 4) * item_bytes + 4 * getattr(layer, "mamba_d_state", 128))
