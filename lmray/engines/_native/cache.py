"""KV cache of the slot core: one preallocated tensor per layer, with one row (slot) per request.

Shapes: R rows of the cache, N running rows, H KV heads, S token capacity of a row, D head dimension, P prompt tokens, L
length of the longest running row.
"""

from __future__ import annotations

from typing import Any

import torch
from transformers.cache_utils import Cache, CacheLayerMixin

ZERO_STRIDE_TOKENS = 64
"""Rows are zeroed in strides of this many tokens."""


class _Cursor:
    """Cache positions of the next forward pass; shared by all layers.

    Prefill writes to `row`, from token 0. In decode, row i of the batch writes at `positions_N[i]`. No row holds more
    than `longest` tokens after the pass.
    """

    def __init__(self) -> None:
        self.row: int | None = None
        self.rows_N = self.positions_N = torch.empty(0, dtype=torch.long)
        self.longest = 0


class _SlotLayer(CacheLayerMixin):
    is_sliding = False

    def __init__(self, num_rows: int, max_length: int, cursor: _Cursor):
        super().__init__()
        self.num_rows, self.max_length, self.cursor = num_rows, max_length, cursor
        self.num_zeroed = 0

    def lazy_initialization(self, key_states: torch.Tensor, value_states: torch.Tensor) -> None:
        """Reserve [R, H, S, D]; on a CPU, memory is only committed as far as `_zero_up_to` has written."""
        self.dtype, self.device = key_states.dtype, key_states.device

        def allocate(like: torch.Tensor) -> torch.Tensor:
            return like.new_empty(self.num_rows, like.shape[1], self.max_length, like.shape[3])

        self.keys, self.values = allocate(key_states), allocate(value_states)
        self.is_initialized = True

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Prefill: [1, H, P, D] in and out. Decode: [N, H, 1, D] in, [N, H, L, D] out, a view."""
        if not self.is_initialized:
            self.lazy_initialization(key_states, value_states)
        assert self.keys is not None and self.values is not None
        cursor = self.cursor
        self._zero_up_to(cursor.longest)
        if cursor.row is not None:
            self.keys[cursor.row, :, : key_states.shape[2]] = key_states[0]
            self.values[cursor.row, :, : value_states.shape[2]] = value_states[0]
            return key_states, value_states
        self.keys[cursor.rows_N, :, cursor.positions_N] = key_states[:, :, 0]
        self.values[cursor.rows_N, :, cursor.positions_N] = value_states[:, :, 0]
        num_rows = len(cursor.rows_N)
        return self.keys[:num_rows, :, : cursor.longest], self.values[:num_rows, :, : cursor.longest]

    def _zero_up_to(self, length: int) -> None:
        """Zero the first `length` tokens of all rows, once. A masked value still enters attention as 0 x value, which
        is NaN if uninitialized memory holds NaN."""
        if length > self.num_zeroed:
            assert self.keys is not None and self.values is not None
            end = min(-(-length // ZERO_STRIDE_TOKENS) * ZERO_STRIDE_TOKENS, self.max_length)
            self.keys[:, :, self.num_zeroed : end] = 0
            self.values[:, :, self.num_zeroed : end] = 0
            self.num_zeroed = end

    def wipe(self, row: int) -> None:
        """Zero a row that held NaN, so that its next request is unaffected."""
        assert self.keys is not None and self.values is not None
        self.keys[row, :, : self.num_zeroed] = 0
        self.values[row, :, : self.num_zeroed] = 0

    def move(self, source: int, target: int, length: int) -> None:
        assert self.keys is not None and self.values is not None
        self.keys[target, :, :length] = self.keys[source, :, :length]
        self.values[target, :, :length] = self.values[source, :, :length]

    def get_mask_sizes(self, query_length: int) -> tuple[int, int]:
        return self.cursor.longest, 0

    def get_seq_length(self) -> int:
        return 0 if self.cursor.row is not None else self.cursor.longest - 1

    def get_max_length(self) -> int:
        return self.max_length


class SlotCache(Cache):
    """A `transformers` cache whose batch rows are requests of different lengths."""

    def __init__(self, *, num_layers: int, num_rows: int, max_length: int):
        self.cursor = _Cursor()
        super().__init__(layers=[_SlotLayer(num_rows, max_length, self.cursor) for _ in range(num_layers)])

    def prepare_prefill(self, row: int, num_tokens: int) -> None:
        """Prepare to prefill a whole prompt of `num_tokens` into `row`."""
        self.cursor.row, self.cursor.longest = row, num_tokens

    def prepare_decode(self, positions_N: torch.Tensor) -> None:
        """Prepare to decode one token per row, row i at position `positions_N[i]`."""
        self.cursor.row, self.cursor.positions_N = None, positions_N
        self.cursor.rows_N = torch.arange(len(positions_N), device=positions_N.device)
        self.cursor.longest = int(positions_N.max()) + 1

    def wipe(self, row: int) -> None:
        """Zero `row`; needed only if it may hold NaN."""
        for layer in self.layers:
            layer.wipe(row)  # type: ignore[union-attr]

    def move(self, source: int, target: int, length: int) -> None:
        """Copy the first `length` tokens of row `source` to row `target`."""
        for layer in self.layers:
            layer.move(source, target, length)  # type: ignore[union-attr]  # all are slot layers
