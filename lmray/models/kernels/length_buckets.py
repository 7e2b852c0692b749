"""Pads batches to a few bucket lengths: oneDNN compiles a kernel for every matmul shape, and cuDNN builds a plan for
every attention shape."""

from __future__ import annotations

from collections.abc import Callable

import torch

from lmray.models.kernels.packing_support import is_padding_free
from lmray.models.rope import get_max_positions

PACKED_MULTIPLE = 128
"""Padding multiple of a padding-free micro-batch on a GPU, whose single row is long: FlexAttention's block size."""


def make_length_bucketer(model: torch.nn.Module, device: str) -> Callable[[int], int]:
    """A function from a batch's longest sequence to its padded length. Positions never exceed the context length."""
    if device != "cpu" and is_padding_free(model):
        return lambda longest: -(-longest // PACKED_MULTIPLE) * PACKED_MULTIPLE
    positions = get_max_positions(model.config)
    virtual = getattr(getattr(model, "active_peft_config", None), "num_virtual_tokens", 0)
    max_length = None if positions is None else positions - virtual

    def bucket(longest: int) -> int:
        wanted = round_up_to_bucket(longest)
        return wanted if max_length is None else max(longest, min(wanted, max_length))

    return bucket


def round_up_to_bucket(length: int) -> int:
    """Rounds `length` up to one of four to eight buckets per power of two."""
    step = max(1, 1 << (length - 1).bit_length() >> 3)
    return -(-length // step) * step
