"""FFA-LoRA: averages the factors B while all sites share a frozen A. Exact, with half as many trained weights.

Sun et al., "Improving LoRA in Privacy-preserving Federated Learning" (FFA-LoRA), arXiv 2403.12313, section 4. Differs
from the paper in: nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from lmray.components.aggregators.base import Aggregator, SiteUpdate, check_same_a
from lmray.models.ops.low_rank_mean import LowRank


class Ffa(Aggregator):
    """FFA-LoRA: the exact mean, for adapters with a frozen A."""

    shares_a: ClassVar[bool] = True
    supports_secure_aggregation: ClassVar[bool] = True

    def check(self, name: str, updates: Sequence[SiteUpdate]) -> None:
        check_same_a(self.name, name, updates)

    def aggregate_layer(self, parts: Sequence[LowRank], weights: Sequence[float]) -> LowRank:
        import torch

        b_KOr = torch.stack([weight * part.b_Or for part, weight in zip(parts, weights, strict=True)])
        return LowRank(b_KOr.sum(0), parts[0].a_rI)
