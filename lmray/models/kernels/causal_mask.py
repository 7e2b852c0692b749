"""Lets `transformers` build its attention mask without a host synchronization.

It finds packed examples from the position ids, and reads from the device whether there are any, in every forward pass.
Whoever collated the batch knows that already.

Shapes: B sequences, T positions.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from lmray.models.transformers_internals import masking_utils


@contextmanager
def declare_packing(position_ids_BT: torch.Tensor, *, is_packed: bool) -> Iterator[None]:
    """Within the block, a forward pass with this very tensor takes `is_packed` on trust: False only if the positions
    of every sequence are consecutive."""
    original = masking_utils.find_packed_sequence_indices

    def find_indices(position_ids: torch.Tensor) -> torch.Tensor | None:
        if position_ids is not position_ids_BT:
            return original(position_ids)
        return (position_ids.diff(prepend=position_ids[:, :1] - 1) != 1).cumsum(-1) if is_packed else None

    masking_utils.find_packed_sequence_indices = find_indices
    try:
        yield
    finally:
        masking_utils.find_packed_sequence_indices = original
