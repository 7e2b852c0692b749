"""Per-row linear cross-entropy for a trainable head, without the N x V logits.

The head's gradient is a sum over rows, each weighted by the gradient of that row's loss, which only the backward pass
knows. So that pass computes each chunk's logits again: one matmul more than if all logits were kept. With p the softmax
of a row, t its target and g the gradient of its loss: dl = g (p - [i = t]).

Shapes: N rows, M rows of a chunk, D hidden size, V vocabulary.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from lmray.models.ops.linear_cross_entropy import IGNORE_INDEX, get_chunk_rows, linear_cross_entropy_per_token


def recomputed_cross_entropy(
    hidden_ND: Tensor,
    weight_VD: Tensor,
    targets_N: Tensor,
    bias_V: Tensor | None = None,
    *,
    num_chunk_rows: int | None = None,
) -> Tensor:
    """Per-row losses, (N,), differentiable in the hidden states, the weight and the bias. A row with target
    IGNORE_INDEX has the loss 0. Matmuls run in the weight's dtype, sums in float32."""
    num_rows = num_chunk_rows or get_chunk_rows(len(weight_VD), weight_VD.device.type)
    hidden_ND = hidden_ND.to(weight_VD.dtype)
    return _RecomputedCrossEntropy.apply(hidden_ND, weight_VD, bias_V, targets_N, num_rows)  # type: ignore[return-value]


class _RecomputedCrossEntropy(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, hidden_ND: Tensor, weight_VD: Tensor, bias_V: Tensor | None, targets_N: Tensor, num_rows: int
    ) -> Tensor:
        # A sharding strategy frees a gathered weight after this pass, and refills the same tensor before the next.
        ctx.save_for_backward(hidden_ND, weight_VD, bias_V, targets_N)
        ctx.num_rows = num_rows
        return linear_cross_entropy_per_token(hidden_ND, weight_VD, targets_N, bias_V, num_chunk_rows=num_rows)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        hidden_ND, weight_VD, bias_V, targets_N = ctx.saved_tensors
        needs_dhidden, needs_dweight, needs_dbias, *_ = ctx.needs_input_grad
        grad_N = torch.where(targets_N != IGNORE_INDEX, grads[0], 0.0)
        targets_N = targets_N.clamp(min=0)

        dhidden_ND = torch.empty_like(hidden_ND) if needs_dhidden else None
        dweight_VD = torch.zeros_like(weight_VD, dtype=torch.float32) if needs_dweight else None
        dbias_V = torch.zeros_like(bias_V, dtype=torch.float32) if needs_dbias else None
        with torch.autocast(hidden_ND.device.type, enabled=False):
            for start in range(0, len(hidden_ND), ctx.num_rows):
                rows = slice(start, start + ctx.num_rows)
                dlogits_MV = _compute_logit_gradient(hidden_ND[rows], weight_VD, bias_V, targets_N[rows], grad_N[rows])
                if dhidden_ND is not None:
                    dhidden_ND[rows] = torch.mm(dlogits_MV, weight_VD)
                if dweight_VD is not None:
                    dweight_VD += torch.mm(dlogits_MV.T, hidden_ND[rows])
                if dbias_V is not None:
                    dbias_V += dlogits_MV.sum(0, dtype=torch.float32)
                del dlogits_MV  # or it would live beside the next chunk's logits

        return dhidden_ND, dweight_VD, dbias_V, None, None  # autograd casts each to the dtype of its input


def _compute_logit_gradient(
    hidden_MD: Tensor, weight_VD: Tensor, bias_V: Tensor | None, targets_M: Tensor, grad_M: Tensor
) -> Tensor:
    """dl, (M, V), in the weight's dtype. The softmax is taken in place, so there is one float32 tensor of that size."""
    values_MV = torch.nn.functional.linear(hidden_MD, weight_VD, bias_V).float()
    values_MV.sub_(values_MV.amax(-1, keepdim=True)).exp_()

    grad_M1 = grad_M[:, None]
    values_MV.mul_(grad_M1 / values_MV.sum(-1, keepdim=True))
    values_MV.scatter_add_(1, targets_M[:, None], -grad_M1)
    return values_MV.to(weight_VD.dtype)
