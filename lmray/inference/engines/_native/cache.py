"""KV cache of the slot core: preallocated tensors with one row (slot) per request.

A prompt is prefilled with the model's own cache and masks, and the result is copied into a row. A layer with a sliding
window or chunked attention keeps only that many tokens, in a ring buffer: keys are already rotated, so their order does
not matter. A recurrent or convolutional layer keeps one state per row.

Shapes: R rows of the cache, N rows of a pass, H KV heads, S token capacity of a row, D head dimension, L length of the
longest row of a pass, at most S.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from transformers import Cache, DynamicCache, DynamicLayer, PreTrainedConfig

from lmray.models.ops.transfer import copy_to_device
from lmray.models.transformers_internals import (
    CacheLayerMixin,
    DummyLayer,
    DynamicSlidingWindowLayer,
    LinearAttentionAndFullAttentionLayer,
    LinearAttentionAndSlidingWindowAttentionLayer,
    LinearAttentionLayer,
    get_layer_types_and_kwargs,
)

ZERO_STRIDE_TOKENS = 64
"""Rows are zeroed in strides of this many tokens."""
SUPPORTED_LAYERS = (
    DynamicLayer,
    DynamicSlidingWindowLayer,
    LinearAttentionLayer,
    LinearAttentionAndFullAttentionLayer,
    LinearAttentionAndSlidingWindowAttentionLayer,
    DummyLayer,
)
"""The layers of a `DynamicCache` that fit into slots; their subclasses hold more."""
_MASK_NAMES = {"hybrid": "full_attention", "hybrid_sliding": "sliding_attention"}


class _Cursor:
    """The next decode pass; shared by all layers.

    Row i of the batch is row `rows_N[i]` of the cache, and already holds `lengths_N[i]` tokens. No row holds more than
    `longest` tokens after the pass.
    """

    def __init__(self) -> None:
        self.rows_N = self.lengths_N = torch.empty(0, dtype=torch.long)
        self.rows: slice | torch.Tensor = self.rows_N
        """`rows_N`, as a slice if they are consecutive, which selects them without a copy."""
        self.longest = 0


class _SlotLayer(CacheLayerMixin):
    """Keys and values of the last `capacity` tokens of each row. Token t is at index t modulo `capacity`."""

    is_sliding = False

    def __init__(self, num_rows: int, capacity: int, cursor: _Cursor):
        CacheLayerMixin.__init__(self)
        self.num_rows = num_rows
        self.capacity = capacity
        self.cursor = cursor
        self.num_zeroed = 0
        self._buffers: tuple[torch.Tensor, ...] = ()

    def lazy_initialization(self, key_states: torch.Tensor, value_states: torch.Tensor) -> None:
        """Reserve [R, H, S, D]; on a CPU, memory is only committed as far as `_zero_up_to` has written."""
        self._buffers = self.keys, self.values = tuple(
            like.new_empty(self.num_rows, like.shape[1], self.capacity, like.shape[3])
            for like in (key_states, value_states)
        )
        self.is_initialized = True

    def store(self, row: int, source: Any) -> None:
        """Copy the tokens that the prefilled layer `source` has kept into `row`."""
        if not source.is_initialized:  # it attends to another layer's keys and values
            return
        if not self.is_initialized:
            _SlotLayer.lazy_initialization(self, source.keys, source.values)
        end = source.get_seq_length()
        self._zero_up_to(end)
        indices = torch.arange(end - source.keys.shape[2], end, device=source.keys.device) % self.capacity
        for buffer_RHSD, states in zip(self._buffers, (source.keys, source.values), strict=True):
            buffer_RHSD[row, :, indices] = states[0]

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: object, **kwargs: object
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """[N, H, 1, D] in, [N, H, L, D] out."""
        cursor = self.cursor
        keys_RHSD, values_RHSD = self._buffers
        self._zero_up_to(cursor.longest)
        indices_N = cursor.lengths_N % self.capacity
        keys_RHSD[cursor.rows_N, :, indices_N] = key_states[:, :, 0]
        values_RHSD[cursor.rows_N, :, indices_N] = value_states[:, :, 0]
        return keys_RHSD[cursor.rows, :, : cursor.longest], values_RHSD[cursor.rows, :, : cursor.longest]

    def _zero_up_to(self, length: int) -> None:
        """Zero the first `length` tokens of all rows, once. A masked value still enters attention as 0 x value, which
        is NaN if uninitialized memory holds NaN."""
        if min(length, self.capacity) > self.num_zeroed:
            end = min(math.ceil(length / ZERO_STRIDE_TOKENS) * ZERO_STRIDE_TOKENS, self.capacity)
            for buffer_RHSD in self._buffers:
                buffer_RHSD[:, :, self.num_zeroed : end] = 0
            self.num_zeroed = end

    def wipe(self, row: int) -> None:
        """Zero a row that held NaN, so that its next request is unaffected."""
        for buffer_RHSD in self._buffers:
            buffer_RHSD[row, :, : self.num_zeroed] = 0

    def move(self, source: int, target: int, length: int) -> None:
        for buffer_RHSD in self._buffers:
            buffer_RHSD[target, :, :length] = buffer_RHSD[source, :, :length]

    def get_mask_sizes(self, query_length: int) -> tuple[int, int]:
        return min(self.cursor.longest, self.capacity), 0

    def get_seq_length(self) -> int:
        return self.cursor.longest - 1

    def get_max_length(self) -> int:
        return self.capacity


class _StateLayer(LinearAttentionLayer):
    """Convolutional and recurrent states. During a pass, the base class sees and updates those of the pass's rows."""

    def __init__(self, num_rows: int, cursor: _Cursor, number_of_states: int):
        LinearAttentionLayer.__init__(self, number_of_states=number_of_states)
        self.num_rows = num_rows
        self.cursor = cursor
        self._states: dict[tuple[str, int], torch.Tensor] = {}
        """The states of all rows, by the base class's attribute and the index in it."""

    def store_states(self, row: int, source: Any) -> None:
        """Copy the states of the prefilled layer `source` into `row`."""
        for name in ("has_previous_state", "conv_kernel_size"):
            setattr(self, name, getattr(source, name))
        for name in ("conv_states", "recurrent_states"):
            setattr(self, f"is_{name}_initialized", getattr(source, f"is_{name}_initialized"))
            for index, state in getattr(source, name).items():
                if state is not None:
                    if (name, index) not in self._states:
                        self._states[name, index] = state.new_empty(self.num_rows, *state.shape[1:])
                    self._states[name, index][row] = state[0]

    def select_states(self) -> None:
        for (name, index), states in self._states.items():
            getattr(self, name)[index] = states[self.cursor.rows]

    def commit_states(self) -> None:
        for (name, index), states in self._states.items():
            states[self.cursor.rows] = getattr(self, name)[index]

    def move_states(self, source: int, target: int) -> None:
        for states in self._states.values():
            states[target] = states[source]

    def get_seq_length(self) -> int:
        return self.cursor.longest - 1


class _HybridLayer(_SlotLayer, _StateLayer):  # type: ignore[misc]
    """Attention and a recurrent block side by side, as in Falcon-H1."""

    def __init__(self, num_rows: int, capacity: int, cursor: _Cursor, number_of_states: int):
        _SlotLayer.__init__(self, num_rows, capacity, cursor)
        _StateLayer.__init__(self, num_rows, cursor, number_of_states)


class SlotCache(Cache):
    """A `transformers` cache whose batch rows are requests of different lengths."""

    def __init__(self, config: PreTrainedConfig, *, num_rows: int, max_length: int):
        self.cursor = _Cursor()
        self._config = config
        self._max_length = max_length
        layers: list[Any] = [self._make_layer(layer, num_rows) for layer in DynamicCache(config=config).layers]
        super().__init__(layers=layers)
        self._attention = {index: layer for index, layer in enumerate(layers) if isinstance(layer, _SlotLayer)}
        self._recurrent = {index: layer for index, layer in enumerate(layers) if isinstance(layer, _StateLayer)}
        self._layer_types, _ = get_layer_types_and_kwargs(config.get_text_config(decoder=True))
        self._capacities = {self._layer_types[index]: layer.capacity for index, layer in self._attention.items()}

    def _make_layer(self, like: Any, num_rows: int) -> Any:
        capacity = min(getattr(like, "sliding_window", self._max_length), self._max_length)
        if not isinstance(like, LinearAttentionLayer):
            return _SlotLayer(num_rows, capacity, self.cursor) if isinstance(like, DynamicLayer) else like
        num_states = like.number_of_states
        if isinstance(like, DynamicLayer):
            return _HybridLayer(num_rows, capacity, self.cursor, num_states)
        return _StateLayer(num_rows, self.cursor, num_states)

    def prepare_prefill(self) -> DynamicCache:
        """An empty cache for one prompt, to be passed to `store` afterwards."""
        return DynamicCache(config=self._config)

    def store(self, row: int, prefilled: DynamicCache) -> None:
        for index, layer in self._attention.items():
            layer.store(row, prefilled.layers[index])
        for index, layer in self._recurrent.items():
            layer.store_states(row, prefilled.layers[index])

    def prepare_decode(self, rows: Sequence[int], lengths: Sequence[int], device: torch.device) -> None:
        """Prepare to decode one token for each of the ascending `rows`, which hold `lengths` tokens."""
        cursor = self.cursor
        cursor.rows_N = copy_to_device(rows, device)
        cursor.lengths_N = copy_to_device(lengths, device)
        cursor.rows = slice(rows[0], rows[-1] + 1) if rows[-1] - rows[0] + 1 == len(rows) else cursor.rows_N
        cursor.longest = max(lengths) + 1
        for layer in self._recurrent.values():
            layer.select_states()

    def make_mask(self, additive_dtype: torch.dtype | None) -> torch.Tensor | dict[str, torch.Tensor | None]:
        """The attention mask [N, 1, 1, L] of the prepared pass: boolean, or additive in the given dtype. Once the types
        of layers see different tokens, there is one for each type."""
        lengths_N = self.cursor.lengths_N
        longest = self.cursor.longest

        def make(layer_type: str, capacity: int) -> torch.Tensor:
            last_N = lengths_N % capacity if layer_type == "chunked_attention" else lengths_N
            visible = torch.arange(min(longest, capacity), device=last_N.device) <= last_N[:, None, None, None]
            if additive_dtype is None:
                return visible
            return torch.zeros_like(visible, dtype=additive_dtype).masked_fill(
                ~visible, torch.finfo(additive_dtype).min
            )

        if len(self._capacities) <= 1 or longest <= min(self._capacities.values()):
            return make(*next(iter(self._capacities.items()), ("full_attention", longest)))
        masks = {layer_type: make(layer_type, capacity) for layer_type, capacity in self._capacities.items()}
        renamed = {_MASK_NAMES[name]: mask for name, mask in masks.items() if name in _MASK_NAMES}
        return {**dict.fromkeys((*self._layer_types, "linear_attention", "conv")), **renamed, **masks}

    def finish_decode(self) -> None:
        """Keep the recurrent states that the pass has updated."""
        for layer in self._recurrent.values():
            layer.commit_states()

    def wipe(self, row: int) -> None:
        """Zero `row`; needed only if it may hold NaN."""
        for layer in self._attention.values():
            layer.wipe(row)

    def move(self, source: int, target: int, length: int) -> None:
        """Copy row `source`, which holds `length` tokens, to row `target`."""
        for layer in self._attention.values():
            layer.move(source, target, length)
        for layer in self._recurrent.values():
            layer.move_states(source, target)


def find_window(config: PreTrainedConfig) -> int | None:
    """The shortest sliding window or attention chunk of the model, in tokens; None if it has none."""
    _, arguments = get_layer_types_and_kwargs(config.get_text_config(decoder=True))
    return min(filter(None, (layer.get("sliding_window") for layer in arguments)), default=None)
