"""Coordinate-wise median of the factors B, with a shared frozen A. Robust to a few sites that send arbitrary updates.

Yin et al., "Byzantine-Robust Distributed Learning", arXiv 1803.01498, option I. Differs from the paper in: it is
applied to LoRA's factor B. All sites have equal weight.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from lmray.components.aggregators.base import Aggregator, SiteUpdate, check_same_a
from lmray.models.ops.low_rank_mean import LowRank


class Median(Aggregator):
    """Coordinate-wise median, for untrusted sites. Needs adapters with a frozen A."""

    shares_a: ClassVar[bool] = True
    is_weighted: ClassVar[bool] = False

    def check(self, name: str, updates: Sequence[SiteUpdate]) -> None:
        check_same_a(self.name, name, updates)

    def aggregate_layer(self, parts: Sequence[LowRank], weights: Sequence[float]) -> LowRank:
        import torch

        b_KOr = torch.stack([part.b_Or for part in parts])
        return LowRank(torch.quantile(b_KOr.float(), 0.5, dim=0).to(b_KOr.dtype), parts[0].a_rI)
