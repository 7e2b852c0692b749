"""Weighted sums of low-rank matrices B A, without materializing them.

The sum of w_k B_k A_k is exactly [B_1 ... B_K] times the stacked w_k A_k. QR on both sides leaves an R x R core with
the singular values of the sum: O((m + n) R^2 + R^3) instead of m x n. (Wang et al., "FLoRA", arXiv 2409.05976, stack
the factors; Bai et al., "FlexLoRA", arXiv 2402.11505, take the SVD of the dense sum.)

Shapes: O outputs, I inputs, r rank of one term, R total rank.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import torch


class LowRank(NamedTuple):
    """A matrix in factored form, B A."""

    b_Or: torch.Tensor
    a_rI: torch.Tensor

    @property
    def rank(self) -> int:
        return len(self.a_rI)

    def to_dense(self) -> torch.Tensor:
        """The dense (O, I) matrix; for small sizes."""
        return self.b_Or @ self.a_rI


def stack_low_rank(parts: Sequence[LowRank], weights: Sequence[float]) -> LowRank:
    """The exact weighted sum of `parts`; its rank is the sum of theirs."""
    import torch

    rows = [weight * part.a_rI for part, weight in zip(parts, weights, strict=True)]
    return LowRank(torch.cat([part.b_Or for part in parts], dim=1), torch.cat(rows))


def truncate_rank(matrix: LowRank, *, max_rank: int, energy: float = 1.0) -> LowRank:
    """Truncated SVD: as many singular values as hold the fraction `energy` of the sum of their squares, between 1 and
    `max_rank`. Both factors take their square roots."""
    import torch

    left_OR, upper = torch.linalg.qr(matrix.b_Or.double())
    right_IR, lower = torch.linalg.qr(matrix.a_rI.double().T)
    u, values, v = torch.linalg.svd(upper @ lower.T)
    squares = values.square().cumsum(0)
    needed = int((squares < energy * squares[-1]).sum()) + 1 if energy < 1 else len(values)
    rank = max(1, min(needed, max_rank, int((values > values[0] * 1e-12).sum())))
    roots = values[:rank].sqrt()
    b_Or = left_OR @ u[:, :rank] * roots
    a_rI = (right_IR @ v[:rank].T * roots).T
    return LowRank(b_Or.to(matrix.b_Or.dtype), a_rI.to(matrix.a_rI.dtype).contiguous())
