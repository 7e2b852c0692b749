"""The model runner: turns token lists and block tables into tensors and runs the forward pass. Shapes: `decoder.py`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from lmray.engines._native.decoder import Batch, Decoder
from lmray.engines._native.scheduler import Limits
from lmray.ops.paged_attention import PagedAttention, make_groups, make_run


class Read(NamedTuple):
    """Consecutive tokens of one sequence to compute in a forward pass."""

    tokens: Sequence[int]
    start: int
    """Position of the first token."""
    blocks: Sequence[int]
    num_logits: int
    """Number of trailing tokens whose logits are needed."""


class Pass:
    """A decoder with its paged KV cache."""

    def __init__(self, decoder: Decoder, limits: Limits):
        self.decoder, self._block_size = decoder, limits.block_size
        shape = (decoder.num_kv, limits.num_blocks, limits.block_size * decoder.head_dim)
        blocks_2KBE = torch.empty(shape, dtype=decoder.dtype, device=decoder.device)  # committed lazily
        self._attention = PagedAttention(blocks_2KBE, decoder.head_dim)

    def forward(self, batch: Batch) -> torch.Tensor:
        """Logits [n, V] at `batch.logit_indices_n`."""
        with torch.inference_mode(), torch.autocast(self.decoder.device.type, enabled=False):
            return self.decoder.forward(batch, self._attention)

    def clear(self, blocks: Sequence[int]) -> None:
        """Zero newly allocated blocks: stale NaNs would pass through the attention mask."""
        if blocks:
            with torch.inference_mode():
                self.decoder.clear(torch.tensor(blocks, device=self.decoder.device), self._attention)

    def batch(self, inputs: Sequence[Read]) -> Batch:
        """Build a batch without adapters. Decodes (one token) must come before longer inputs."""
        size, device = self._block_size, self.decoder.device
        ids, positions, slot_mapping, logit_indices, runs = [], [], [], [], []
        for tokens, start, blocks, num_logits in inputs:
            span = range(start, start + len(tokens))
            if len(span) > 1:
                runs.append(make_run(slice(len(ids), len(ids) + len(span)), start, blocks, size, device))
            ids += tokens
            positions += span
            slot_mapping += [blocks[position // size] * size + position % size for position in span]
            logit_indices += range(len(ids) - num_logits, len(ids))
        decodes = [item for item in inputs if len(item.tokens) == 1]
        lengths, tables = [item.start + 1 for item in decodes], [item.blocks for item in decodes]
        return Batch(
            ids_N=torch.tensor(ids, device=device),
            positions_N=torch.tensor(positions, device=device),
            places_N=torch.tensor(slot_mapping, device=device),
            groups=make_groups(lengths, tables, size, self._attention.blocks_2KBE),
            runs=runs,
            drawn_n=torch.tensor(logit_indices, dtype=torch.long, device=device),
        )
