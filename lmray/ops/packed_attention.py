"""Causal attention with RoPE over packed examples, without cross-example attention.

Inputs and outputs are unpadded and there is no mask: examples of similar length are batched for one call of the fused
attention kernel, right-padded, where causal attention never looks. RoPE: Su et al., arXiv 2104.09864, equation 34, in
the half-split layout of `transformers`.

Shapes: N tokens of all examples, H query heads, K key-value heads, D head size, T padded length of a group.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import torch

MIN_LENGTH_RATIO = 0.7
"""An example shorter than this fraction of its group's longest starts a new group."""
LENGTH_MULTIPLE = 16
"""Group lengths are rounded up to a multiple of this, so that the kernel sees few shapes."""
MAX_FLOAT32_BACKWARD_TOKENS = 384
"""Up to this length the backward kernel is faster in float32: six times at 74 tokens, break-even at about 400."""

_attend = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
_attend_backward = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward


@dataclass(frozen=True)
class LengthGroup:
    """Examples of similar length, batched together."""

    tokens_M: torch.Tensor
    """Indices of their tokens among the N."""
    places_M: torch.Tensor
    """Indices of the same tokens in the padded `num_examples` x `length` batch."""
    num_examples: int
    length: int


def make_length_groups(lengths: Sequence[int], device: torch.device | str = "cpu") -> tuple[LengthGroup, ...]:
    """Groups packed examples by length; `lengths` is in packing order."""
    starts = [0, *accumulate(lengths)]
    groups: list[list[int]] = []
    for index in sorted(range(len(lengths)), key=lambda index: -lengths[index]):
        if not groups or lengths[index] < MIN_LENGTH_RATIO * lengths[groups[-1][0]]:
            groups.append([])
        groups[-1].append(index)
    blocks = []
    for group in groups:
        longest = -(-lengths[group[0]] // LENGTH_MULTIPLE) * LENGTH_MULTIPLE
        tokens = [torch.arange(starts[index], starts[index + 1]) for index in group]
        places = [torch.arange(row * longest, row * longest + lengths[index]) for row, index in enumerate(group)]
        blocks.append(LengthGroup(torch.cat(tokens).to(device), torch.cat(places).to(device), len(group), longest))
    return tuple(blocks)


@dataclass(frozen=True)
class HeadLayout:
    """The division of a fused QKV row into heads."""

    num_heads: int
    num_kv_heads: int
    scale: float
    """Scale of the attention scores, before the softmax."""


def packed_attention(
    qkv_NE: torch.Tensor,
    angles_ND: tuple[torch.Tensor, torch.Tensor],
    blocks: tuple[LengthGroup, ...],
    heads: HeadLayout,
) -> torch.Tensor:
    """Attention output [N, H D] for the concatenated queries, keys and values `qkv_NE`, E = (H + 2 K) D, before RoPE.
    `angles_ND`: RoPE cosine and sine of every token."""
    return _PackedAttention.apply(qkv_NE, angles_ND, blocks, heads)  # type: ignore[return-value]


def _apply_rope(x_NHD: torch.Tensor, cos_N1C: torch.Tensor, sin_N1C: torch.Tensor, sign: int) -> torch.Tensor:
    """Applies RoPE, or its inverse for sign -1; C = D / 2."""
    x1, x2 = x_NHD.chunk(2, dim=-1)
    out = torch.empty(x_NHD.shape, dtype=x_NHD.dtype, device=x_NHD.device)
    first, second = out.chunk(2, dim=-1)
    torch.mul(x1, cos_N1C, out=first).addcmul_(x2, sin_N1C, value=-sign)
    torch.mul(x2, cos_N1C, out=second).addcmul_(x1, sin_N1C, value=sign)
    return out


def _pad(x_NHD: torch.Tensor, block: LengthGroup) -> torch.Tensor:
    """The group's tokens as [examples, H, T, D], right-padded with zeros."""
    if len(block.places_M) == block.num_examples * block.length == len(x_NHD):
        padded = x_NHD.contiguous()  # copies the slice, so that backward does not retain the full tensor
    else:
        padded = x_NHD.new_zeros(block.num_examples * block.length, *x_NHD.shape[1:])
        padded.index_copy_(0, block.places_M, x_NHD.index_select(0, block.tokens_M))
    return padded.unflatten(0, (block.num_examples, block.length)).transpose(1, 2)


def _unpad(out_NHD: torch.Tensor, x_BHTD: torch.Tensor, block: LengthGroup) -> None:
    """Scatters the group's tokens of `x_BHTD` back to their packed positions."""
    flat = x_BHTD.transpose(1, 2).flatten(0, 1)
    out_NHD.index_copy_(0, block.tokens_M, flat.index_select(0, block.places_M))


class _PackedAttention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, qkv_NE: torch.Tensor, angles_ND: Any, blocks: tuple[LengthGroup, ...], heads: HeadLayout):
        cos, sin = (tensor[:, None, : tensor.shape[-1] // 2] for tensor in angles_ND)
        num_rotated = heads.num_heads + heads.num_kv_heads
        heads_NHD = qkv_NE.unflatten(-1, (num_rotated + heads.num_kv_heads, -1))
        rotated, values = _apply_rope(heads_NHD[:, :num_rotated], cos, sin, 1), heads_NHD[:, num_rotated:]
        out_NHD = rotated.new_empty(len(rotated), heads.num_heads, rotated.shape[-1])
        saved = []
        for block in blocks:
            q, k = _pad(rotated, block).split([heads.num_heads, heads.num_kv_heads], dim=1)
            v = _pad(values, block)
            out, lse = _attend(q, k, v, 0.0, True, scale=heads.scale)
            _unpad(out_NHD, out, block)
            saved += [q, k, v, out, lse]
        ctx.save_for_backward(cos, sin, *saved)
        ctx.blocks, ctx.heads = blocks, heads
        return out_NHD.flatten(1)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        cos, sin, *saved = ctx.saved_tensors
        heads: HeadLayout = ctx.heads
        dout_NHD = grads[0].unflatten(-1, (heads.num_heads, -1))
        num_rotated = heads.num_heads + heads.num_kv_heads
        dqkv = dout_NHD.new_empty(len(dout_NHD), num_rotated + heads.num_kv_heads, dout_NHD.shape[-1])
        for index, block in enumerate(ctx.blocks):
            *inputs, lse = saved[5 * index : 5 * index + 5]
            inputs.insert(0, _pad(dout_NHD, block))
            if block.length <= MAX_FLOAT32_BACKWARD_TOKENS:
                inputs = [tensor.float() for tensor in inputs]
            group_grads = _attend_backward(*inputs, lse, 0.0, True, scale=heads.scale)
            _unpad(dqkv, torch.cat(group_grads, dim=1).to(dqkv.dtype), block)
        dqkv[:, :num_rotated] = _apply_rope(dqkv[:, :num_rotated], cos, sin, -1)
        return dqkv.flatten(1), None, None, None
