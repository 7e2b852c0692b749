"""The model runner: turns token lists and block tables into tensors and runs the forward pass. Shapes: `decoder.py`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from lmray.inference.engines._native.core import disable_cudnn_attention
from lmray.inference.engines._native.decoder import ForwardBatch, PagedDecoder
from lmray.inference.engines._native.scheduler import SchedulerConfig
from lmray.models.ops.paged_attention import PagedAttention, make_decode_groups, make_prefill_chunk
from lmray.models.ops.transfer import copy_to_device


class SequenceInput(NamedTuple):
    """Consecutive tokens of one sequence to compute in a forward pass."""

    token_ids: Sequence[int]
    start: int
    """Position of the first token."""
    block_table: Sequence[int]
    num_logits: int
    """Number of trailing tokens whose logits are needed."""


class ModelRunner:
    """A decoder with its paged KV cache."""

    def __init__(self, decoder: PagedDecoder, limits: SchedulerConfig):
        self.decoder = decoder
        self._block_size = limits.block_size
        shape = (decoder.num_kv, limits.num_blocks, limits.block_size * decoder.head_dim)
        blocks_2KBE = torch.empty(shape, dtype=decoder.dtype, device=decoder.device)  # a CPU commits it lazily
        self._attention = PagedAttention(blocks_2KBE, decoder.head_dim)

    def forward(self, batch: ForwardBatch) -> torch.Tensor:
        """Logits [n, V] at `batch.logit_indices_n`."""
        with torch.inference_mode(), torch.autocast(self.decoder.device.type, enabled=False), disable_cudnn_attention():
            return self.decoder.forward(batch, self._attention)

    def zero_blocks(self, blocks: Sequence[int]) -> None:
        """Zero newly allocated blocks: stale NaNs would pass through the attention mask."""
        if blocks:
            with torch.inference_mode():
                self.decoder.zero_blocks(copy_to_device(blocks, self.decoder.device), self._attention)

    def make_batch(self, inputs: Sequence[SequenceInput]) -> ForwardBatch:
        """Build a batch without adapters. Decodes (one token) must come before longer inputs."""
        size = self._block_size
        device = self.decoder.device
        ids = []
        positions = []
        slot_mapping = []
        logit_indices = []
        chunks = []
        for tokens, start, blocks, num_logits in inputs:
            span = range(start, start + len(tokens))
            if len(span) > 1:
                chunks.append(make_prefill_chunk(slice(len(ids), len(ids) + len(span)), start, blocks, size, device))
            ids += tokens
            positions += span
            slot_mapping += [blocks[position // size] * size + position % size for position in span]
            logit_indices += range(len(ids) - num_logits, len(ids))
        decodes = [item for item in inputs if len(item.token_ids) == 1]
        lengths = [item.start + 1 for item in decodes]
        tables = [item.block_table for item in decodes]
        return ForwardBatch(
            ids_N=copy_to_device(ids, device),
            positions_N=copy_to_device(positions, device),
            slot_mapping_N=copy_to_device(slot_mapping, device),
            decode_groups=make_decode_groups(lengths, tables, size, self._attention.blocks_2KBE),
            prefill_chunks=chunks,
            logit_indices_n=copy_to_device(logit_indices, device, torch.int64),
        )
