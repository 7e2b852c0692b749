"""Causal attention with RoPE over packed examples, without cross-example attention.

Inputs and outputs are unpadded and there is no mask: examples of similar length are batched for one call of the fused
attention kernel, right-padded, where causal attention never looks. RoPE: Su et al., arXiv 2104.09864, equation 34, in
the half-split layout of `transformers`.

In a prefix tree an example has queries for its own tokens only, and gathers the keys and values of its prefix. If the
prefix is most of it, these queries run under a small mask.

Short examples are attended with plain matmuls under such a mask, and keep their probabilities for the backward pass.
For them, the fused kernel takes almost three times as long in bfloat16.

Shapes: N tokens of all examples, H query heads, K key-value heads, D head size, T padded length of a group,
B its examples, M their tokens, Q = T H / K queries of a key-value head.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, pairwise
from typing import Any

import numpy as np
import torch

from lmray.models.ops.prefix_tree import TokenPath
from lmray.torch_internals import compute_softmax_gradient, cpu_flash_attention, cpu_flash_attention_backward

MIN_LENGTH_RATIO = 0.7
"""An example shorter than this fraction of its group's longest starts a new group."""
MIN_QUERY_RATIO = 0.5
"""Under a mask, an example joins a group only if, of its query count and that of the group's longest, the smaller is
at least this fraction of the larger. Such queries are few."""
LENGTH_MULTIPLE = 16
"""Group lengths are rounded up to a multiple of this, so that the kernel sees few shapes."""
MAX_SHORT_TOKENS = 128
"""Up to this length, a token's probabilities take about the memory of the output that the fused kernel keeps."""
MAX_FLOAT32_BACKWARD_TOKENS = 384
"""Up to this length the backward kernel is faster in float32: break-even at about 400."""


@dataclass(frozen=True)
class Padding:
    """The places of some tokens in a padded batch of `num_examples` x `length`."""

    tokens_M: torch.Tensor
    """The tokens' indices among the N packed tokens."""
    places_M: torch.Tensor
    """The tokens' indices in the flattened padded batch."""
    num_examples: int
    length: int

    def pad(self, x_NHD: torch.Tensor) -> torch.Tensor:
        """The tokens as [examples, H, T, D], padded with zeros."""
        padded = x_NHD.index_select(0, self.tokens_M)
        if len(padded) < (size := self.num_examples * self.length):
            padded = x_NHD.new_zeros(size, *x_NHD.shape[1:]).index_copy_(0, self.places_M, padded)
        return padded.unflatten(0, (self.num_examples, self.length)).transpose(1, 2)

    def unpad(self, x_BHTD: torch.Tensor) -> torch.Tensor:
        """The tokens of a padded batch, [M, H, D]."""
        return x_BHTD.transpose(1, 2).flatten(0, 1).index_select(0, self.places_M)


@dataclass(frozen=True)
class LengthGroup:
    """Examples of similar length, batched together."""

    queries: Padding
    """The examples' own tokens."""
    keys: Padding
    """All their tokens, shared prefixes included."""
    mask_B1TT: torch.Tensor | None
    """Added to the scores. None: attention is causal, and each query is in the place of its key."""

    @property
    def is_short(self) -> bool:
        """Whether the group is attended with plain matmuls."""
        return self.mask_B1TT is not None and self.keys.length <= MAX_SHORT_TOKENS


def make_length_groups(lengths: Sequence[int]) -> tuple[LengthGroup, ...]:
    """Groups packed examples by length; `lengths` is in packing order."""
    return make_path_groups([TokenPath(np.arange(*span)) for span in pairwise(accumulate(lengths, initial=0))])


def make_path_groups(paths: Sequence[TokenPath]) -> tuple[LengthGroup, ...]:
    """Groups the examples of a prefix tree by their numbers of keys and of queries."""
    groups: list[list[TokenPath]] = []
    for path in sorted(paths, key=lambda path: -len(path.indices)):
        if path.num_own:  # otherwise earlier examples compute all of it
            if (group := next((group for group in groups if _is_similar(group[0], path)), None)) is None:
                groups.append(group := [])
            group.append(path)
    return tuple(map(_make_group, groups))


def _needs_mask(path: TokenPath) -> bool:
    """Whether its own queries alone, under a mask, cost less than a causal pass over the whole example."""
    return path.num_shared > path.num_own


def _is_similar(longest: TokenPath, path: TokenPath) -> bool:
    if _needs_mask(path) != _needs_mask(longest) or len(path.indices) < MIN_LENGTH_RATIO * len(longest.indices):
        return False
    fewer, more = sorted(_round_up(each.num_own) for each in (longest, path))
    return not _needs_mask(path) or fewer >= MIN_QUERY_RATIO * more


def _round_up(length: int) -> int:
    return -(-length // LENGTH_MULTIPLE) * LENGTH_MULTIPLE


def _make_group(paths: Sequence[TokenPath]) -> LengthGroup:
    own = [path.indices[path.num_shared :] for path in paths]
    offsets = [path.num_shared for path in paths]
    keys = _make_padding([path.indices for path in paths], [0] * len(paths))
    if not _needs_mask(paths[0]) and keys.length > MAX_SHORT_TOKENS:
        return LengthGroup(_make_padding(own, offsets) if any(offsets) else keys, keys, None)
    queries = _make_padding(own, [0] * len(paths))
    positions_B1T1 = torch.tensor(offsets).view(-1, 1, 1, 1) + torch.arange(queries.length)[:, None]
    return LengthGroup(queries, keys, torch.where(torch.arange(keys.length) <= positions_B1T1, 0.0, -torch.inf))


def _make_padding(rows: Sequence[np.ndarray], offsets: Sequence[int]) -> Padding:
    """The padding in which each of `rows` of token indices starts at its offset."""
    spans = [np.arange(offset, offset + len(row)) for row, offset in zip(rows, offsets, strict=True)]
    length = _round_up(max(int(span[-1]) for span in spans) + 1)
    places = np.concatenate([number * length + span for number, span in enumerate(spans)])
    return Padding(torch.from_numpy(np.concatenate(rows)), torch.from_numpy(places), len(rows), length)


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


def _compute_gradients(
    inputs: Sequence[torch.Tensor], lse_BHT: torch.Tensor, mask_B1TT: torch.Tensor | None, heads: HeadLayout
) -> tuple[torch.Tensor, ...]:
    """Gradients of q, k and v from `inputs`: dout, q, k, v, out. The few queries under a mask make poor matmuls, so the
    heads that share a KV head act as further query positions, which saves a third of the time."""
    if mask_B1TT is None:
        return cpu_flash_attention_backward(*inputs, lse_BHT, 0.0, True, scale=heads.scale)
    dout, q, k, v, out = inputs
    shape = len(q), heads.num_kv_heads, -1
    dout, folded, out = (tensor.reshape(*shape, q.shape[-1]) for tensor in (dout, q, out))
    mask = mask_B1TT.repeat(1, 1, heads.num_heads // heads.num_kv_heads, 1)
    dq, dk, dv = cpu_flash_attention_backward(
        dout, folded, k, v, out, lse_BHT.reshape(shape), 0.0, False, attn_mask=mask, scale=heads.scale
    )
    return dq.reshape(q.shape), dk, dv


def _attend_short(
    q_BHTD: torch.Tensor, k_BKTD: torch.Tensor, v_BKTD: torch.Tensor, mask_B1TT: torch.Tensor, scale: float
) -> tuple[torch.Tensor, list[torch.Tensor]]:
    """The output, and what `_compute_short_gradients` needs. The heads that share a KV head act as further queries."""
    q_BKQD = q_BHTD.reshape(len(q_BHTD), k_BKTD.shape[1], -1, q_BHTD.shape[-1])
    k_BKTD = k_BKTD.contiguous()
    v_BKTD = v_BKTD.contiguous()

    # The scores are in float32, as in the fused kernel. Those of Qwen2 are so large that 16 bits would lose them.
    scores_BKQT = q_BKQD.float() @ k_BKTD.float().mT
    scores_BHTT = scores_BKQT.view(*q_BHTD.shape[:-1], -1)
    torch.add(mask_B1TT, scores_BHTT, alpha=scale, out=scores_BHTT)
    p_BKQT = scores_BKQT.softmax(-1).to(v_BKTD.dtype)

    out_BHTD = (p_BKQT @ v_BKTD).view(q_BHTD.shape)
    return out_BHTD, [q_BKQD, k_BKTD, v_BKTD, p_BKQT]


def _compute_short_gradients(
    dout_BHTD: torch.Tensor, saved: Sequence[torch.Tensor], scale: float
) -> tuple[torch.Tensor, ...]:
    """Gradients of q, k and v, from what `_attend_short` has saved."""
    q_BKQD, k_BKTD, v_BKTD, p_BKQT = saved
    dout_BKQD = dout_BHTD.reshape(q_BKQD.shape)
    dv_BKTD = p_BKQT.mT @ dout_BKQD
    dscores_BKQT = compute_softmax_gradient(dout_BKQD @ v_BKTD.mT, p_BKQT).mul_(scale)
    dq_BKQD = dscores_BKQT @ k_BKTD
    dk_BKTD = dscores_BKQT.mT @ q_BKQD
    return dq_BKQD.view(dout_BHTD.shape), dk_BKTD, dv_BKTD


class _PackedAttention(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        qkv_NE: torch.Tensor,
        angles_ND: tuple[torch.Tensor, torch.Tensor],
        blocks: tuple[LengthGroup, ...],
        heads: HeadLayout,
    ):
        cos, sin = (tensor[:, None, : tensor.shape[-1] // 2] for tensor in angles_ND)
        num_rotated = heads.num_heads + heads.num_kv_heads
        heads_NHD = qkv_NE.unflatten(-1, (num_rotated + heads.num_kv_heads, -1))
        rotated = _apply_rope(heads_NHD[:, :num_rotated], cos, sin, 1)
        values = heads_NHD[:, num_rotated:]
        queries, keys = rotated.split([heads.num_heads, heads.num_kv_heads], dim=1)
        out_NHD = queries.new_zeros(queries.shape)  # a tree's padding is in no group
        saved_by_block = []
        for block in blocks:
            q = block.queries.pad(queries)
            k = block.keys.pad(keys)
            v = block.keys.pad(values)
            mask = block.mask_B1TT
            if mask is not None and block.is_short:
                out, saved = _attend_short(q, k, v, mask, heads.scale)
            else:
                out, lse = cpu_flash_attention(q, k, v, 0.0, mask is None, attn_mask=mask, scale=heads.scale)
                saved = [q, k, v, out, lse]
            out_NHD.index_copy_(0, block.queries.tokens_M, block.queries.unpad(out))
            saved_by_block.append(saved)
        ctx.save_for_backward(cos, sin, *chain.from_iterable(saved_by_block))
        ctx.bounds = list(pairwise(accumulate(map(len, saved_by_block), initial=0)))
        ctx.blocks = blocks
        ctx.heads = heads
        return out_NHD.flatten(1)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        cos, sin, *saved = ctx.saved_tensors
        heads: HeadLayout = ctx.heads
        dout_NHD = grads[0].unflatten(-1, (heads.num_heads, -1))
        dq_NHD = dout_NHD.new_zeros(dout_NHD.shape)
        shape = len(dout_NHD), heads.num_kv_heads, dout_NHD.shape[-1]
        dk_NKD, dv_NKD = (dout_NHD.new_zeros(shape, dtype=torch.float32) for _ in range(2))  # summed over examples
        for block, (start, stop) in zip(ctx.blocks, ctx.bounds, strict=True):
            dout = block.queries.pad(dout_NHD)
            if block.is_short:
                dq, dk, dv = _compute_short_gradients(dout, saved[start:stop], heads.scale)
            else:
                *inputs, lse = saved[start:stop]
                inputs.insert(0, dout)
                if block.queries.length <= MAX_FLOAT32_BACKWARD_TOKENS:
                    inputs = [tensor.float() for tensor in inputs]
                dq, dk, dv = _compute_gradients(inputs, lse, block.mask_B1TT, heads)
            dq_NHD.index_copy_(0, block.queries.tokens_M, block.queries.unpad(dq).to(dq_NHD.dtype))
            dk_NKD.index_add_(0, block.keys.tokens_M, block.keys.unpad(dk).float())
            dv_NKD.index_add_(0, block.keys.tokens_M, block.keys.unpad(dv).float())
        unrotated = [_apply_rope(grad.to(dq_NHD.dtype), cos, sin, -1) for grad in (dq_NHD, dk_NKD)]
        return torch.cat([*unrotated, dv_NKD.to(dq_NHD.dtype)], dim=1).flatten(1), None, None, None
