"""Fused LoRA for frozen linear layers that share an input: two matmuls forward and five backward.

For layers i with frozen W_i (O_i x I), trained A_i (r x I), B_i (O_i x r) and scale s_i: y_i = W_i x + s_i B_i A_i x
(arXiv 2106.09685, equation 3). All W_i and A_i are stacked in one matrix, so x is multiplied once; the s_i B_i form one
block-diagonal matrix. The frozen weights get no gradient, so only x and A x are saved for the backward pass.

Shapes: N tokens, I inputs, O outputs of all layers together, R ranks of all layers together.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from lmray.torch_internals import multiply


@dataclass(frozen=True)
class LoraGroup:
    """Stacked weights of the linear layers that share an input."""

    stacked_MI: torch.Tensor
    """The frozen weights, followed by the A_i: M = O + R rows."""
    block_diag_OR: torch.Tensor
    """The s_i B_i as a block-diagonal matrix."""
    bias_O: torch.Tensor | None
    sizes: tuple[int, ...]
    ranks: tuple[int, ...]
    scales: tuple[float, ...]

    @property
    def num_outputs(self) -> int:
        return sum(self.sizes)

    def forward_base(self, x_NI: torch.Tensor) -> torch.Tensor:
        """Concatenated outputs of the frozen layers without LoRA, [N, O]."""
        weight_OI = self.stacked_MI[: self.num_outputs]
        return multiply(x_NI, weight_OI.T) if self.bias_O is None else torch.addmm(self.bias_O, x_NI, weight_OI.T)

    def load_factors(self, factors: Sequence[torch.Tensor]) -> None:
        """Copies A_1, B_1, A_2, B_2, ... into the stacked matrices."""
        row = rank = 0
        first_rank = self.num_outputs
        for size, width, scale, a_rI, b_Or in zip(
            self.sizes, self.ranks, self.scales, factors[::2], factors[1::2], strict=True
        ):
            self.stacked_MI[first_rank + rank : first_rank + rank + width].copy_(a_rI)
            self.block_diag_OR[row : row + size, rank : rank + width] = b_Or * scale
            row = row + size
            rank = rank + width


def make_group(
    weights_OI: Sequence[torch.Tensor],
    biases_O: Sequence[torch.Tensor | None],
    ranks: Sequence[int],
    scales: Sequence[float],
) -> LoraGroup:
    """Builds a group from copies of the layers' frozen weights."""
    total = sum(len(weight) for weight in weights_OI)
    width = weights_OI[0].shape[1]
    stacked = weights_OI[0].new_zeros(total + sum(ranks), width)
    torch.cat([weight.detach() for weight in weights_OI], out=stacked[:total])
    bias = None
    if any(layer_bias is not None for layer_bias in biases_O):
        parts = [w.new_zeros(len(w)) if b is None else b.detach() for w, b in zip(weights_OI, biases_O, strict=True)]
        bias = torch.cat(parts)
    sizes = tuple(len(weight) for weight in weights_OI)
    return LoraGroup(stacked, stacked.new_zeros(total, sum(ranks)), bias, sizes, tuple(ranks), tuple(scales))


def lora_linear(x_NI: torch.Tensor, group: LoraGroup, factors: Sequence[torch.Tensor]) -> torch.Tensor:
    """The group's concatenated outputs, [N, O], in the dtype of its frozen weights. `factors`: the trainable A_1, B_1,
    A_2, ..., in any floating-point dtype."""
    return _LoraLinear.apply(x_NI, group, *factors)  # type: ignore[return-value]


class _LoraLinear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x_NI: torch.Tensor, group: LoraGroup, *factors: torch.Tensor) -> torch.Tensor:
        group.load_factors(factors)
        both_NM = multiply(x_NI, group.stacked_MI.T)
        y_NO = both_NM[:, : group.num_outputs]
        u_NR = both_NM[:, group.num_outputs :]
        y_NO.addmm_(u_NR, group.block_diag_OR.T)
        if group.bias_O is not None:
            y_NO += group.bias_O
        ctx.save_for_backward(x_NI, u_NR.contiguous())
        ctx.group = group
        ctx.types = [factor.dtype for factor in factors]
        return y_NO

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        x_NI, u_NR = ctx.saved_tensors
        (dy_NO,) = grads
        group = ctx.group
        du_NR = torch.mm(dy_NO, group.block_diag_OR)
        dx_NI = None
        if ctx.needs_input_grad[0]:
            dx_NI = multiply(dy_NO, group.stacked_MI[: group.num_outputs])
            dx_NI.addmm_(du_NR, group.stacked_MI[group.num_outputs :])
        da_RI = torch.mm(du_NR.T, x_NI)
        dblock_diag_OR = torch.mm(dy_NO.T, u_NR)
        factors: list[torch.Tensor] = []
        row = rank = 0
        for size, width, scale in zip(group.sizes, group.ranks, group.scales, strict=True):
            factors += [da_RI[rank : rank + width], dblock_diag_OR[row : row + size, rank : rank + width] * scale]
            row = row + size
            rank = rank + width
        return dx_NI, None, *(grad.to(dtype) for grad, dtype in zip(factors, ctx.types, strict=True))
