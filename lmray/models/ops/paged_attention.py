"""Attention over a paged KV cache: decode (one token each of many sequences) and prefill (many tokens of one).

Blocks of sequences of similar length are gathered into one buffer, which stays in the CPU cache, and passed to
PyTorch's SDPA kernel. Kwon et al., "PagedAttention", arXiv 2309.06180, section 4.1.

Shapes: N tokens of a step, H query heads, K key-value heads, G = H / K, D head size, B blocks, S tokens per block, n
sequences of a decode group, L padded length, T tokens of a prefill chunk, F = S 2K D elements per block, P = B S slots.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
import torch.nn.functional as F

from lmray.models.ops.efficient_attention import attend_efficiently, would_use_math_kernel
from lmray.models.ops.transfer import copy_to_device

MAX_VIEWS = 64
"""Maximum number of cached views of the buffer, one per group shape."""
SPLIT_TOKENS = 512
"""A new group must save at least this many padding tokens, which is about what its extra calls cost."""


@dataclass(frozen=True)
class DecodeGroup:
    """Sequences of similar length that decode one token each."""

    rows_n: torch.Tensor
    """Indices of their tokens among the N."""
    table_M: torch.Tensor
    """The sequences' concatenated block tables, each padded to the longest with its own first block."""
    mask_n11L: torch.Tensor
    """Additive attention mask: 0 for visible tokens, else -inf."""


@dataclass(frozen=True)
class PrefillChunk:
    """Consecutive tokens of one sequence, prefilled in one step."""

    rows: slice
    table_M: torch.Tensor | None
    """The sequence's block table; None if the sequence starts with this chunk."""
    mask_TL: torch.Tensor | None
    """True for visible tokens; None for ordinary causal attention within the chunk."""


def make_decode_groups(
    lengths: Sequence[int], tables: Sequence[Sequence[int]], block_size: int, like: torch.Tensor
) -> list[DecodeGroup]:
    """Groups a step's decode tokens, which are its first rows. Sequence i has `lengths[i]` tokens, including the new
    one, in the blocks `tables[i]`. `like` has the dtype and device of the keys."""
    needed = [-(-length // block_size) for length in lengths]
    groups: list[list[int]] = []
    order = sorted(range(len(lengths)), key=lambda row: -needed[row])
    for index, row in enumerate(order):
        saved = (needed[groups[-1][0]] - needed[row]) * block_size * (len(order) - index) if groups else SPLIT_TOKENS
        if saved >= SPLIT_TOKENS and (not groups or 2 * needed[row] <= needed[groups[-1][0]]):
            groups.append([])
        groups[-1].append(row)
    result = []
    for rows in groups:
        rows.sort()
        longest = max(needed[row] for row in rows)
        table = [[*tables[row][: needed[row]], *[tables[row][0]] * (longest - needed[row])] for row in rows]
        positions_L = torch.arange(longest * block_size, device=like.device)
        ends_n = copy_to_device([lengths[row] for row in rows], like.device)
        mask_nL = like.new_zeros(len(rows), len(positions_L)).masked_fill_(positions_L >= ends_n[:, None], -torch.inf)
        rows_n = copy_to_device(rows, like.device)
        result.append(DecodeGroup(rows_n, copy_to_device(table, like.device).flatten(), mask_nL[:, None, None]))
    return result


def make_prefill_chunk(
    rows: slice, start: int, blocks: Sequence[int], block_size: int, device: torch.device
) -> PrefillChunk:
    """The chunk in `rows` of a sequence that already has `start` tokens, with the block table `blocks`."""
    if start == 0:
        return PrefillChunk(rows, None, None)
    num_tokens = rows.stop - rows.start
    table = blocks[: -(-(start + num_tokens) // block_size)]
    positions_L = torch.arange(len(table) * block_size, device=device)
    query_positions_T = torch.arange(start, start + num_tokens, device=device)
    return PrefillChunk(rows, copy_to_device(table, device), positions_L[None] <= query_positions_T[:, None])


def _attend_causally(
    q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, mask_TL: torch.Tensor | None, scale: float
) -> torch.Tensor:
    is_grouped = q.shape[1] != k.shape[1]
    return F.scaled_dot_product_attention(
        q, k, v, mask_TL, is_causal=mask_TL is None, scale=scale, enable_gqa=is_grouped
    )


class PagedAttention:
    """The KV cache of all layers, `blocks_2KBE` [2K of all layers, B, S D]. A layer's slice is viewed as [B, S, 2K, D],
    each token's keys followed by its values, so that a block is contiguous.

    Blocks must hold finite values even where nothing was written: masked entries still contribute 0 x value.
    """

    def __init__(self, blocks_2KBE: torch.Tensor, head_dim: int):
        self.blocks_2KBE = blocks_2KBE
        self.head_dim = head_dim
        self._layers: dict[tuple[int, int], tuple[torch.Tensor, torch.Tensor]] = {}
        self._buffer = blocks_2KBE.new_empty(0)
        self._views: dict[tuple[int, int, int], tuple[torch.Tensor, ...]] = {}

    def clear(self, layer: slice, blocks_M: torch.Tensor) -> None:
        """Zeroes blocks that may hold arbitrary values."""
        blocks_BF, _ = self._get_layer_views(layer)
        blocks_BF.index_fill_(0, blocks_M, 0)

    def write(self, layer: slice, kv_N2KD: torch.Tensor, slots_N: torch.Tensor) -> None:
        """Writes keys and values to their slots, block x S + offset in the block."""
        _, slots_P2KD = self._get_layer_views(layer)
        slots_P2KD.index_copy_(0, slots_N, kv_N2KD)

    def decode(self, q_NHD: torch.Tensor, layer: slice, group: DecodeGroup, scale: float) -> torch.Tensor:
        """Attention [n, H D] for a decode group. Heads that share a KV head act as the kernel's query positions."""
        num_rows = len(group.rows_n)
        q_nHD = q_NHD if num_rows == len(q_NHD) else q_NHD.index_select(0, group.rows_n)
        k_nKLD, v_nKLD = self._gather(layer, group.table_M, num_rows)
        q_nKGD = q_nHD.unflatten(1, (k_nKLD.shape[1], -1))
        return F.scaled_dot_product_attention(q_nKGD, k_nKLD, v_nKLD, group.mask_n11L, scale=scale).flatten(1)

    def prefill(self, qkv_TED: torch.Tensor, layer: slice, chunk: PrefillChunk, scale: float) -> torch.Tensor:
        """Attention [T, H D] for a prefill chunk, E = H + 2K. Its keys and values are already in the cache."""
        num_kv = (layer.stop - layer.start) // 2
        q, k, v = qkv_TED.transpose(0, 1)[None].split([qkv_TED.shape[1] - 2 * num_kv, num_kv, num_kv], dim=1)
        if chunk.table_M is not None:
            k, v = self._gather(layer, chunk.table_M, 1)
        if would_use_math_kernel(q, k, v, has_mask=chunk.mask_TL is not None):
            output = attend_efficiently(_attend_causally, q, k, v, chunk.mask_TL, scale)
        else:
            output = _attend_causally(q, k, v, chunk.mask_TL, scale)
        return output[0].transpose(0, 1).flatten(1)

    def _gather(self, layer: slice, table_M: torch.Tensor, num_rows: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Keys and values of the blocks in `table_M`, each [n, K, L, D]; valid until the next call."""
        blocks_BF, slots_P2KD = self._get_layer_views(layer)
        key = slots_P2KD.shape[1], len(table_M), num_rows
        if key not in self._views:
            self._views[key] = self._make_views(*key)
        out_MF, k_nKLD, v_nKLD = self._views[key]
        torch.index_select(blocks_BF, 0, table_M, out=out_MF)
        return k_nKLD, v_nKLD

    def _make_views(self, num_heads: int, num_blocks: int, num_rows: int) -> tuple[torch.Tensor, ...]:
        """The gather buffer's views for this shape (flat, keys, values), which all layers of a step reuse."""
        width = num_heads * self.blocks_2KBE.shape[2]
        if self._buffer.numel() < num_blocks * width or len(self._views) >= MAX_VIEWS:
            self._views.clear()
        if self._buffer.numel() < num_blocks * width:
            self._buffer = self._buffer.new_empty(num_blocks * width)
        out_MF = self._buffer[: num_blocks * width].view(num_blocks, width)
        kv_n2KLD = out_MF.view(num_rows, -1, num_heads, self.head_dim).transpose(1, 2)
        k_nKLD, v_nKLD = kv_n2KLD.split(num_heads // 2, dim=1)
        return out_MF, k_nKLD, v_nKLD

    def _get_layer_views(self, layer: slice) -> tuple[torch.Tensor, torch.Tensor]:
        """A layer's cache by block, [B, S 2K D], and by slot, [B S, 2K, D]."""
        key = layer.start, layer.stop
        if key not in self._layers:
            layer_cache = self.blocks_2KBE[layer]
            by_blocks = layer_cache.view(layer_cache.shape[1], -1)
            self._layers[key] = by_blocks, by_blocks.view(-1, len(layer_cache), self.head_dim)
        return self._layers[key]
