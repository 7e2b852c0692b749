"""The distillation loss: cross-entropy plus a divergence from a teacher, as a sum, in chunks of rows.

With p and q the softmax of the teacher's and the student's logits divided by a temperature:

    forward_kl   KL(p || q) = sum p (log p - log q)
    reverse_kl   KL(q || p)
    jsd          beta KL(p || m) + (1 - beta) KL(q || m),  m = beta p + (1 - beta) q

With `TopK`, p and q have K + 1 outcomes: the teacher's K likeliest tokens, and all other tokens together. Nothing is
renormalized. Merging outcomes never raises any of the three (the data processing inequality).

Shapes: N rows, M rows of a chunk, D hidden size, V the student's logits, W <= V the tokens that are compared, K top
tokens, L = K + 1, C outcomes: W or L.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from lmray.models.ops.cross_entropy import cross_entropy_sum
from lmray.models.ops.linear_cross_entropy import Chunk, get_chunk_rows, sum_chunk_losses

Divergence = Literal["forward_kl", "reverse_kl", "jsd"]
NUM_CHUNK_COPIES = 12
"""Upper bound on the float32 tensors of a chunk's size that exist at once."""


@dataclass(frozen=True)
class TopK:
    """A teacher's K likeliest tokens of each row."""

    ids_NK: Tensor
    logprobs_NL: Tensor
    """float32, at the loss's temperature: those of the K tokens, then that of all others together."""
    num_tokens: int
    """W."""


SoftTargets = Callable[[slice], Tensor] | TopK
"""A teacher's predictions: a function from rows to their logits (M, W), or its top K."""


@dataclass(frozen=True)
class DistillationLoss:
    """`label_weight` times the cross-entropy, plus `weight` times the squared temperature times the divergence."""

    label_weight: float = 1.0
    weight: float = 1.0
    divergence: Divergence = "forward_kl"
    temperature: float = 1.0
    beta: float = 0.5

    def sum_from_hidden(
        self,
        hidden_ND: Tensor,
        weight_VD: Tensor,
        targets_N: Tensor,
        bias_V: Tensor | None = None,
        *,
        teacher: SoftTargets,
        num_chunk_rows: int | None = None,
    ) -> Tensor:
        """The summed loss in nats, a float32 scalar, of the logits `hidden @ weight.T + bias`. Only one chunk of them
        exists at a time, because gradients are computed with the loss."""
        hidden_ND = hidden_ND.to(weight_VD.dtype)

        def iterate_chunks() -> Iterator[Chunk]:
            with torch.autocast(hidden_ND.device.type, enabled=False):
                for rows in split_rows(len(targets_N), len(weight_VD), hidden_ND.device.type, num_chunk_rows):
                    logits_MV = torch.nn.functional.linear(hidden_ND[rows], weight_VD, bias_V).float().requires_grad_()
                    with torch.enable_grad():
                        loss = self._sum_chunk(logits_MV, targets_N, teacher, rows)
                    (dlogits_MV,) = torch.autograd.grad(loss, logits_MV)
                    yield rows, loss.detach(), dlogits_MV, dlogits_MV.new_ones(len(dlogits_MV), 1)

        return sum_chunk_losses(hidden_ND, weight_VD, bias_V, iterate_chunks())

    def sum_from_logits(
        self, logits_NV: Tensor, targets_N: Tensor, *, teacher: SoftTargets, num_chunk_rows: int | None = None
    ) -> Tensor:
        """The same of logits that exist already. The backward pass recomputes each chunk, so no copy is saved."""
        chunks = split_rows(len(logits_NV), logits_NV.shape[1], logits_NV.device.type, num_chunk_rows)
        total: Any = logits_NV[:0].float().sum()
        for rows, logits_MV in zip(chunks, logits_NV.split([rows.stop - rows.start for rows in chunks]), strict=True):
            total = total + checkpoint(self._sum_chunk, logits_MV, targets_N, teacher, rows, use_reentrant=False)
        return total

    def _sum_chunk(self, logits_MV: Tensor, targets_N: Tensor, teacher: SoftTargets, rows: slice) -> Tensor:
        logits_MV = logits_MV.float()
        if isinstance(teacher, TopK):
            log_p_MC = teacher.logprobs_NL[rows]
            log_q_MC = _merge_tail(
                _log_softmax(logits_MV[:, : teacher.num_tokens], self.temperature), teacher.ids_NK[rows]
            )
        else:
            with torch.no_grad():
                log_p_MC = _log_softmax(teacher(rows), self.temperature)
            log_q_MC = _log_softmax(logits_MV[:, : log_p_MC.shape[1]], self.temperature)
        loss = self.weight * self.temperature**2 * self._sum_divergence(log_p_MC, log_q_MC)
        return loss + self.label_weight * cross_entropy_sum(logits_MV, targets_N[rows]) if self.label_weight else loss

    def _sum_divergence(self, log_p_MC: Tensor, log_q_MC: Tensor) -> Tensor:
        if self.divergence == "forward_kl":
            return _sum_kl(log_p_MC, log_q_MC)
        if self.divergence == "reverse_kl":
            return _sum_kl(log_q_MC, log_p_MC)
        log_m_MC = torch.logaddexp(log_p_MC + math.log(self.beta), log_q_MC + math.log1p(-self.beta))
        return self.beta * _sum_kl(log_p_MC, log_m_MC) + (1 - self.beta) * _sum_kl(log_q_MC, log_m_MC)


def get_distillation_chunk_rows(num_vocabulary: int, device: str) -> int:
    """Half the rows of a cross-entropy chunk, since a divergence has more temporaries."""
    return max(1, get_chunk_rows(num_vocabulary, device) // 2)


def split_rows(num_rows: int, num_vocabulary: int, device: str, num_chunk_rows: int | None = None) -> list[slice]:
    """The chunks of `num_rows` rows; one empty chunk if there are none."""
    size = num_chunk_rows or get_distillation_chunk_rows(num_vocabulary, device)
    return [slice(start, min(start + size, num_rows)) for start in range(0, max(1, num_rows), size)]


def select_top_k(logits_MW: Tensor, k: int, temperature: float) -> TopK:
    """The top `k` of a teacher's logits; `k` is less than W."""
    ids_MK = logits_MW.topk(k).indices
    return TopK(ids_MK, _merge_tail(_log_softmax(logits_MW, temperature), ids_MK), logits_MW.shape[1])


def _log_softmax(logits_MW: Tensor, temperature: float) -> Tensor:
    return (logits_MW.float() if temperature == 1 else logits_MW.float() / temperature).log_softmax(-1)


def _merge_tail(logprobs_MW: Tensor, ids_MK: Tensor) -> Tensor:
    """(M, L). The tail is summed: one minus the top would round to zero for a confident model."""
    tail_M1 = logprobs_MW.scatter(1, ids_MK, -math.inf).logsumexp(-1, keepdim=True)
    return torch.cat([logprobs_MW.gather(1, ids_MK), tail_M1], dim=1)


def _sum_kl(log_a_MC: Tensor, log_b_MC: Tensor) -> Tensor:
    return (log_a_MC.exp() * (log_a_MC - log_b_MC)).sum()
