"""How much KV cache a GPU holds beside the weights."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import torch

from lmray.inference.engines._footprint import count_cache_bytes
from lmray.models.loading.load import load_empty_model

if TYPE_CHECKING:
    from lmray.models.types import HFModel

RESERVED_BYTES = 2**30
RESERVED_FRACTION = 0.1
"""This part of a GPU and RESERVED_BYTES stay free for activations, logits and adapters."""


def count_sequences(sequence_bytes: int, *, free_bytes: int, total_bytes: int) -> int:
    """The sequences that the cache may hold. It gets one even if that takes from the reserve."""
    spare_bytes = free_bytes - RESERVED_BYTES - RESERVED_FRACTION * total_bytes
    return max(1, int(spare_bytes // max(1, sequence_bytes)))


def measure_cache_capacity(model: HFModel, max_length: int, *, draft: str | None) -> int | None:
    """The sequences of `max_length` tokens that fit on the GPU of the loaded `model`; None on another device. `draft`:
    the folder of a draft model, which has yet to be loaded, and gets a cache for as many tokens."""
    memory = _read_gpu_memory(model.device)
    if memory is None:
        return None

    free_bytes, total_bytes = memory
    item_bytes = model.dtype.itemsize
    sequence_bytes = count_cache_bytes(model.config.get_text_config(), max_length, item_bytes)
    if draft is not None:
        draft_model = load_empty_model(Path(draft))
        free_bytes -= item_bytes * draft_model.num_parameters()
        sequence_bytes += count_cache_bytes(draft_model.config.get_text_config(), max_length, item_bytes)
    return count_sequences(sequence_bytes, free_bytes=free_bytes, total_bytes=total_bytes)


def _read_gpu_memory(device: torch.device) -> tuple[int, int] | None:
    """The free and the total bytes."""
    if device.type != "cuda":
        return None
    torch.cuda.empty_cache()  # what loading has left in PyTorch's allocator would count as used
    return torch.cuda.mem_get_info(device)
