"""Keeps `scaled_dot_product_attention` on a GPU from its math kernel, which stores all T x L scores in float32.

PyTorch's flash kernel needs an Ampere GPU or newer, 16 bits and no mask. Any other call should get the memory-efficient
kernel. That takes no grouped queries, no head size that is not a multiple of 8, and before Ampere no bfloat16; PyTorch
then falls back to the math kernel without a warning.

Shapes: B batch, H query heads, K key-value heads, T queries, L keys, D head size.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor

AMPERE = 8
"""Its major compute capability."""
HEAD_SIZE_MULTIPLE = 8
MAX_FLASH_HEAD_SIZE = 256
Attend = Callable[[Tensor, Tensor, Tensor, Tensor | None, float], Tensor]
"""Takes queries, keys, values, a mask and the scale of the scores; returns attention's output, head size last."""


def would_use_math_kernel(query_BHTD: Tensor, key_BKLD: Tensor, value_BKLD: Tensor, *, has_mask: bool) -> bool:
    """Whether these inputs are on a GPU, and suit neither the flash nor the memory-efficient kernel as they are."""
    capability = get_major_capability(query_BHTD.device)
    if capability is None:
        return False

    dtype = _get_dtype(query_BHTD)
    key_size = key_BKLD.shape[-1]
    value_size = value_BKLD.shape[-1]
    has_flash = capability >= AMPERE and dtype != torch.float32
    if has_flash and not has_mask and key_size == value_size <= MAX_FLASH_HEAD_SIZE:
        return False

    is_grouped = query_BHTD.shape[1] != key_BKLD.shape[1]
    is_aligned = key_size % HEAD_SIZE_MULTIPLE == 0 and value_size % HEAD_SIZE_MULTIPLE == 0
    return is_grouped or not is_aligned or _emulates_bfloat16(query_BHTD)


def attend_efficiently(
    attend: Attend, query_BHTD: Tensor, key_BKLD: Tensor, value_BKLD: Tensor, mask: Tensor | None, scale: float | None
) -> Tensor:
    """The output of `attend`, which gets equivalent inputs that the memory-efficient kernel takes."""
    if scale is None:  # the default would be that of the padded head size
        scale = 1 / math.sqrt(query_BHTD.shape[-1])

    dtype = _get_dtype(query_BHTD)
    kernel_dtype = torch.float32 if _emulates_bfloat16(query_BHTD) else dtype
    if mask is not None and mask.is_floating_point():
        mask = mask.to(kernel_dtype)

    num_heads = query_BHTD.shape[1]
    query, key, value = (_adapt(tensor.to(kernel_dtype), num_heads) for tensor in (query_BHTD, key_BKLD, value_BKLD))
    with torch.autocast(query.device.type, enabled=False):
        output = attend(query, key, value, mask, scale)

    value_size = value_BKLD.shape[-1]
    if output.shape[-1] != value_size:
        output = output[..., :value_size].contiguous()
    return output.to(dtype)


def get_major_capability(device: torch.device) -> int | None:
    """The major compute capability of a GPU; None for any other device."""
    if device.type != "cuda":
        return None
    return torch.cuda.get_device_properties(device).major


def _adapt(tensor_BKLD: Tensor, num_heads: int) -> Tensor:
    """`tensor_BKLD` with each head repeated up to `num_heads`, and padded with zeros, which change no score."""
    num_missing = -tensor_BKLD.shape[-1] % HEAD_SIZE_MULTIPLE
    if num_missing:
        tensor_BKLD = torch.nn.functional.pad(tensor_BKLD, (0, num_missing))

    num_repeats = num_heads // tensor_BKLD.shape[1]
    if num_repeats == 1:
        return tensor_BKLD
    return tensor_BKLD.repeat_interleave(num_repeats, dim=1)


def _get_dtype(query: Tensor) -> torch.dtype:
    """The dtype in which attention would run."""
    if torch.is_autocast_enabled(query.device.type):
        return torch.get_autocast_dtype(query.device.type)
    return query.dtype


def _emulates_bfloat16(query: Tensor) -> bool:
    capability = get_major_capability(query.device)
    return capability is not None and capability < AMPERE and _get_dtype(query) == torch.bfloat16
