"""Fused linear cross-entropy, in chunks of rows, so that the N x V logits are never materialized at once.

Gradients for the inputs (and for the head, if trainable) are computed with the loss, while a chunk's logits exist, as
in Wijmans et al., "Cut Your Losses in Large-Vocabulary Language Models", arXiv 2411.09009, section 4, and Hsu et al.,
"Liger Kernel", arXiv 2410.10989, section 3.2. With l the logits of a row, m their maximum, e = exp(l - m), s = sum(e)
and t the target: loss = log s - (l_t - m); dl = (e - s [i = t]) / s. The division is deferred until the row is D wide.
Differs from the papers in: chunks are rows, sized in bytes; PyTorch operators instead of GPU kernels.

Shapes: N rows, M rows of a chunk, D hidden size, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from lmray.torch_internals import multiply

IGNORE_INDEX = -100
"""Target of a row that is excluded from the loss."""
CHUNK_BYTES = {"cpu": 32 * 2**20, "cuda": 512 * 2**20}
"""Bytes of float32 logits per chunk: small enough for a CPU's caches, large enough to saturate a GPU."""
Chunk = tuple[slice, Tensor, Tensor, Tensor]
"""A chunk's rows, its losses or their sum, and the gradient of its logits as two factors, (M, V) and (M, 1)."""


def get_chunk_rows(num_vocabulary: int, device: str) -> int:
    return max(1, CHUNK_BYTES.get(device, CHUNK_BYTES["cuda"]) // (4 * num_vocabulary))


def linear_cross_entropy_sum(
    hidden_ND: Tensor,
    weight_VD: Tensor,
    targets_N: Tensor,
    bias_V: Tensor | None = None,
    *,
    num_chunk_rows: int | None = None,
) -> Tensor:
    """Summed negative log-likelihood in nats of `targets_N` under the logits `hidden @ weight.T + bias`, a float32
    scalar. Rows with target IGNORE_INDEX are skipped. Matmuls run in the weight's dtype, sums in float32."""
    rows = num_chunk_rows or get_chunk_rows(len(weight_VD), weight_VD.device.type)
    hidden_ND = hidden_ND.to(weight_VD.dtype)
    chunks = _iterate_chunks(hidden_ND, weight_VD, bias_V, targets_N.split(rows))
    return sum_chunk_losses(hidden_ND, weight_VD, bias_V, chunks)


def sum_chunk_losses(hidden_ND: Tensor, weight_VD: Tensor, bias_V: Tensor | None, chunks: Iterable[Chunk]) -> Tensor:
    """The sum of any loss of the logits `hidden @ weight.T + bias`, with gradient. `chunks` is a generator that covers
    all rows; it runs without gradient, and must have autocast disabled while it yields."""
    return _ChunkedLoss.apply(hidden_ND, weight_VD, bias_V, chunks)  # type: ignore[return-value]


def linear_cross_entropy_unreduced(
    hidden_ND: Tensor,
    weight_VD: Tensor,
    targets_N: Tensor,
    bias_V: Tensor | None = None,
    *,
    num_chunk_rows: int | None = None,
) -> Tensor:
    """Per-row losses, (N,), differentiable in `hidden_ND` only. A row's loss depends on that row alone, so its
    gradient is computed with the loss, and the backward pass only scales it."""
    rows = num_chunk_rows or get_chunk_rows(len(weight_VD), weight_VD.device.type)
    return _UnreducedCrossEntropy.apply(hidden_ND.to(weight_VD.dtype), weight_VD, bias_V, targets_N.split(rows))  # type: ignore[return-value]


@torch.no_grad()
def linear_cross_entropy_per_token(
    hidden_ND: Tensor,
    weight_VD: Tensor,
    targets_N: Tensor,
    bias_V: Tensor | None = None,
    *,
    num_chunk_rows: int | None = None,
) -> Tensor:
    """Per-row losses, (N,), without gradient."""
    hidden_ND = hidden_ND.detach()
    return linear_cross_entropy_unreduced(hidden_ND, weight_VD, targets_N, bias_V, num_chunk_rows=num_chunk_rows)


def _iterate_chunks(
    hidden_ND: Tensor, weight_VD: Tensor, bias_V: Tensor | None, targets: Sequence[Tensor]
) -> Iterator[Chunk]:
    """Yields for each chunk its slice, its losses (M,), e - s [i = t] (M, V), and 1 / s (M, 1), which is 0 for ignored
    rows."""
    with torch.autocast(hidden_ND.device.type, enabled=False):
        stop = 0
        for targets_M in targets:
            stop = stop + len(targets_M)
            raw_targets_M1 = targets_M[:, None]
            rows = slice(stop - len(targets_M), stop)
            targets_M1 = raw_targets_M1.clamp(min=0)
            valid_M1 = raw_targets_M1 != IGNORE_INDEX
            exp_MV = _shift_logits(hidden_ND[rows], weight_VD, bias_V)
            target_M1 = exp_MV.gather(1, targets_M1)
            sum_M1 = exp_MV.exp_().sum(-1, keepdim=True)
            losses_M = torch.where(valid_M1, sum_M1.log() - target_M1, 0.0)[:, 0]
            exp_MV.scatter_add_(1, targets_M1, -sum_M1)
            yield rows, losses_M, exp_MV, valid_M1 / sum_M1
            del exp_MV  # as the caller must, or it would live beside the next chunk's logits


def _shift_logits(hidden_MD: Tensor, weight_VD: Tensor, bias_V: Tensor | None) -> Tensor:
    """l - m in float32."""
    logits_MV = multiply(hidden_MD, weight_VD.T) if bias_V is None else torch.addmm(bias_V, hidden_MD, weight_VD.T)
    max_M1 = logits_MV.amax(-1, keepdim=True)
    return logits_MV.float().sub_(max_M1)


class _ChunkedLoss(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, hidden_ND: Tensor, weight_VD: Tensor, bias_V: Tensor | None, chunks: Iterable[Chunk]
    ) -> Tensor:
        needs_dhidden, needs_dweight, needs_dbias, *_ = ctx.needs_input_grad
        loss = hidden_ND.new_zeros((), dtype=torch.float32)
        dhidden_ND = torch.empty_like(hidden_ND) if needs_dhidden else None
        dweight_VD = torch.zeros_like(weight_VD, dtype=torch.float32) if needs_dweight else None
        dbias_V = torch.zeros_like(bias_V, dtype=torch.float32) if needs_dbias and bias_V is not None else None
        for rows, losses_M, dlogits_MV, inv_sum_M1 in chunks:
            loss += losses_M.sum()
            if dbias_V is not None:
                dbias_V += torch.mv(dlogits_MV.T, inv_sum_M1[:, 0])
            dlogits_cast_MV = dlogits_MV.to(weight_VD.dtype)
            if dhidden_ND is not None:
                dhidden_ND[rows] = multiply(dlogits_cast_MV, weight_VD) * inv_sum_M1
            if dweight_VD is not None:
                dweight_VD += torch.mm(dlogits_cast_MV.T, (hidden_ND[rows] * inv_sum_M1).to(dlogits_cast_MV.dtype))
            del dlogits_MV, dlogits_cast_MV
        ctx.save_for_backward(dhidden_ND, dweight_VD, dbias_V)
        ctx.types = weight_VD.dtype, None if bias_V is None else bias_V.dtype
        return loss

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        dhidden_ND, dweight_VD, dbias_V = ctx.saved_tensors
        weight_type, bias_type = ctx.types
        return (
            None if dhidden_ND is None else dhidden_ND.mul_(grads[0]),
            None if dweight_VD is None else dweight_VD.mul_(grads[0]).to(weight_type),
            None if dbias_V is None else dbias_V.mul_(grads[0]).to(bias_type),
            None,
        )


class _UnreducedCrossEntropy(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, hidden_ND: Tensor, weight_VD: Tensor, bias_V: Tensor | None, targets: Sequence[Tensor]
    ) -> Tensor:
        jacobian_ND = torch.empty_like(hidden_ND, dtype=torch.float32) if ctx.needs_input_grad[0] else None
        losses = []
        for rows, losses_M, dlogits_MV, inv_sum_M1 in _iterate_chunks(hidden_ND, weight_VD, bias_V, targets):
            losses.append(losses_M)
            if jacobian_ND is not None:
                jacobian_ND[rows] = multiply(dlogits_MV.to(weight_VD.dtype), weight_VD) * inv_sum_M1
            del dlogits_MV
        ctx.save_for_backward(jacobian_ND)
        ctx.dtype = hidden_ND.dtype
        return torch.cat(losses)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        (jacobian_ND,) = ctx.saved_tensors
        (grad_N,) = grads
        return None if jacobian_ND is None else (jacobian_ND * grad_N[:, None]).to(ctx.dtype), None, None, None
