"""The sizes that an endpoint's vLLM gets on a GPU, where the job sets none. `engine` is the `Vllm` config throughout.

They are chosen before any replica starts, perhaps on a machine without a GPU, so that the gateways know them with zero
replicas too. The driver imports this file, so what needs torch is imported where it is used.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, get_args

from lmray.inference.engines._vllm.arguments import Parallelism, choose_parallelism, has_option, read_number
from lmray.inference.engines.base import MAX_GPU_UTILIZATION, EngineConfig, get_context_length, get_model_folder
from lmray.models.pooling.spec import get_pooling_task

if TYPE_CHECKING:
    from lmray.inference.engines._vllm.options import VllmOptions
    from lmray.models.types import HFModel

GIB = 2**30
FIELDS = ("max_batch_size", "max_length", "max_adapters", "max_lora_rank", "max_loras")
"""The fields whose defaults depend on the device."""
OVERHEAD_BYTES = 2 * GIB
OVERHEAD_FRACTION = 0.05
"""Activations, logits and CUDA graphs take this part of a GPU and OVERHEAD_BYTES; a vision tower's take them again."""
MAX_STEP_TOKENS = 16384
"""vLLM's largest default for the tokens of a step, which a sliding layer holds beside its window."""
LENGTH_STEP = 1024
"""A context that is cut is a multiple of this."""
MAX_LORA_FRACTION = 0.25
"""The part of the KV cache's memory that LoRA slots beyond the usual default may take."""
_OPAQUE_OPTIONS = (
    "--kv-cache-memory-bytes", "--num-gpu-blocks-override", "--speculative-config", "-sc",
    "--no-enable-chunked-prefill", "--hf-overrides", "--config",
)  # fmt: skip
"""With these, the estimate does not hold, and `max_length` and `max_loras` keep their usual defaults."""


@dataclass(frozen=True)
class Gpu:
    name: str
    """Empty if it is only assumed."""
    memory_bytes: int
    has_bfloat16: bool = True


@dataclass(frozen=True)
class GpuDefaults:
    """What was chosen for one model."""

    gpu: Gpu
    values: dict[str, int]
    """Those of FIELDS that the job leaves open."""
    num_full_sequences: int
    """The sequences of `max_length` tokens that the KV cache is expected to hold, up to `max_batch_size`."""
    may_drop_lora: bool

    @property
    def for_merged(self) -> GpuDefaults:
        """For the replicas of a merged model, which load no adapters."""
        values = {name: value for name, value in self.values.items() if name != "max_loras"}
        if self.may_drop_lora:
            values["max_adapters"] = 0
        return replace(self, values=values)


def list_open_fields(engine: EngineConfig | None) -> list[str]:
    """Those of FIELDS that the job does not set; none for another engine than `vllm`."""
    if engine is None or engine.name != "vllm":
        return []
    return [name for name in FIELDS if name not in engine.model_fields_set]


def choose_lora_rank(engine: Any, ranks: Sequence[int], *, may_grow: bool) -> int:
    """The lowest `max_lora_rank` that holds `ranks`. `may_grow`: adapters may come that are not known yet, so the usual
    default is the minimum."""
    allowed = get_args(type(engine).model_fields["max_lora_rank"].annotation)
    needed = max([*ranks, engine.max_lora_rank] if may_grow or not ranks else ranks)
    return next((rank for rank in allowed if rank >= needed), allowed[-1])


def choose_defaults(
    engine: Any,
    model: HFModel,
    gpus: Sequence[Gpu],
    *,
    num_gpus: float,
    dtype: str,
    lora_rank: int | None,
    num_loras: int = 0,
) -> GpuDefaults:
    """The defaults on the first of `gpus` on which the model runs with a short context, or else on the last. `model`
    has no weights. `num_gpus`: a replica's on each of its nodes. `lora_rank`: None if no adapter can be loaded.
    `num_loras`: the adapters that may have requests at the same time."""
    for gpu in gpus[:-1]:
        defaults = _choose_for_gpu(
            engine, model, gpu, num_gpus=num_gpus, dtype=dtype, lora_rank=lora_rank, num_loras=num_loras
        )
        if defaults.num_full_sequences:
            return defaults
    return _choose_for_gpu(
        engine, model, gpus[-1], num_gpus=num_gpus, dtype=dtype, lora_rank=lora_rank, num_loras=num_loras
    )


def _choose_for_gpu(
    engine: Any, model: HFModel, gpu: Gpu, *, num_gpus: float, dtype: str, lora_rank: int | None, num_loras: int
) -> GpuDefaults:
    open_fields = list_open_fields(engine)
    is_pooling = get_pooling_task(model.config) is not None
    # Without bfloat16, `auto` is float32, which only LoRA turns into float16 and so into half the memory.
    surely_has_bfloat16 = gpu.has_bfloat16 and bool(gpu.name)
    may_drop_lora = "max_adapters" in open_fields and (surely_has_bfloat16 or dtype != "auto")
    values: dict[str, int] = {}
    if lora_rank is not None and "max_lora_rank" in open_fields:
        values["max_lora_rank"] = lora_rank
    if lora_rank is None and may_drop_lora:
        values["max_adapters"] = 0

    engine = engine.fit_to(model).model_copy(update=values)
    if dtype == "auto":
        dtype = "bfloat16" if gpu.has_bfloat16 else "float32"
    dtype, _ = engine.choose_gpu_dtype(dtype, model.config.get_text_config())
    memory = _CacheMemory(engine, model, gpu, num_gpus, item_bytes=4 if dtype == "float32" else 2)

    if "max_batch_size" in open_fields:
        values["max_batch_size"] = _choose_batch_size(engine, gpu, num_gpus, memory)
    batch_size = values.get("max_batch_size", int(engine.max_batch_size))
    if is_pooling:  # its `max_length` is where texts are cut, so another would change their embeddings
        return GpuDefaults(gpu, values, batch_size, may_drop_lora)

    if "max_length" in open_fields and not has_option(engine.arguments, *_OPAQUE_OPTIONS):
        values["max_length"] = memory.find_max_length(engine.max_length, get_context_length(model) or engine.max_length)
    max_length = values.get("max_length", int(engine.max_length))

    # The slots come last. Without a slot a request only waits, whereas a shorter context would refuse it.
    if lora_rank is not None and "max_loras" in open_fields:
        values["max_loras"] = engine.max_loras
        if not has_option(engine.arguments, *_OPAQUE_OPTIONS):
            num_missing = min(num_loras, engine.max_adapters) - engine.max_loras
            values["max_loras"] += memory.reserve_lora_slots(num_missing, max_length=max_length, batch_size=batch_size)

    num_full_sequences = memory.count_sequences(max_length)
    return GpuDefaults(gpu, values, min(num_full_sequences, batch_size), may_drop_lora)


def _choose_batch_size(engine: VllmOptions, gpu: Gpu, num_gpus: float, memory: _CacheMemory) -> int:
    """vLLM's own default for a server on this GPU, where vLLM starts with it."""
    is_large = gpu.memory_bytes * min(1, num_gpus) >= 70 * GIB and bool(gpu.name) and "a100" not in gpu.name.lower()
    size = 1024 if is_large else 256
    if memory.count_bytes(0):  # every sequence needs a recurrent state, and those should leave half of the cache
        size = min(size, max(engine.max_batch_size, memory.count_sequences(0) // 2))
    step_tokens = read_number(engine.arguments, "--max-num-batched-tokens") or size
    return min(size, int(step_tokens))


class _CacheMemory:
    """What one of a replica's GPUs has left for the KV cache. It errs on the small side: vLLM does not start unless one
    sequence of `max_length` fits."""

    def __init__(self, engine: VllmOptions, model: HFModel, gpu: Gpu, num_gpus: float, *, item_bytes: int):
        from lmray.inference.engines._footprint import count_stored_bytes

        self._config = model.config.get_text_config()
        self._item_bytes = item_bytes
        parallelism = choose_parallelism(engine.arguments, gpus_per_node=math.ceil(num_gpus), num_nodes=engine.nnodes)
        heads = getattr(self._config, "num_key_value_heads", None) or parallelism.tensor
        self._num_shards = parallelism.pipeline * min(parallelism.tensor, heads)  # further devices replicate heads

        utilization = read_number(engine.arguments, "--gpu-memory-utilization")
        limit = gpu.memory_bytes * (utilization or MAX_GPU_UTILIZATION * min(1, num_gpus))
        overhead = OVERHEAD_BYTES + OVERHEAD_FRACTION * limit
        if hasattr(model.config, "vision_config"):
            overhead *= 2
        stored = count_stored_bytes(get_model_folder(model), model.config)
        weights = stored or item_bytes * sum(parameter.numel() for parameter in model.parameters())
        self._slot_bytes = math.ceil(item_bytes * _count_slot_parameters(engine, model, parallelism))
        adapters = self._slot_bytes * min(engine.max_loras, engine.max_adapters)
        self._free_bytes = max(0, int(limit - overhead - weights / parallelism.num_shards - adapters))

    def count_bytes(self, num_tokens: int) -> int:
        from lmray.inference.engines._footprint import count_cache_bytes

        whole = count_cache_bytes(self._config, num_tokens, self._item_bytes, step_tokens=MAX_STEP_TOKENS)
        return math.ceil(whole / self._num_shards)

    def count_sequences(self, num_tokens: int) -> int:
        return self._free_bytes // max(1, self.count_bytes(num_tokens))

    def reserve_lora_slots(self, num_wanted: int, *, max_length: int, batch_size: int) -> int:
        """Takes up to `num_wanted` further slots out of the cache, and returns their number. The cache keeps room for
        one sequence of `max_length`, and for the recurrent states of a batch."""
        needed_bytes = max(self.count_bytes(max_length), batch_size * self.count_bytes(0))
        spare_bytes = min(self._free_bytes - needed_bytes, int(MAX_LORA_FRACTION * self._free_bytes))
        num_slots = max(0, min(num_wanted, spare_bytes // self._slot_bytes))
        self._free_bytes -= num_slots * self._slot_bytes
        return num_slots

    def find_max_length(self, shortest: int, longest: int) -> int:
        """The longest sequence that fits, within these bounds."""
        if self.count_sequences(longest):
            return longest
        lengths = range(0, longest, LENGTH_STEP)
        num_fitting = bisect_right(lengths, self._free_bytes, key=self.count_bytes)
        return max(shortest, (num_fitting - 1) * LENGTH_STEP)


def _count_slot_parameters(engine: VllmOptions, model: HFModel, parallelism: Parallelism) -> float:
    """What one GPU holds of one of vLLM's adapter slots, which has the highest rank on every matrix. Tensor
    parallelism splits only one of an adapter's two matrices."""
    shapes = [parameter.shape for parameter in model.parameters() if parameter.ndim > 1]
    width = sum(math.prod(shape[:-2]) * (shape[-2] + shape[-1]) for shape in shapes)
    return engine.max_lora_rank * width * (1 + 1 / parallelism.tensor) / 2 / parallelism.pipeline
