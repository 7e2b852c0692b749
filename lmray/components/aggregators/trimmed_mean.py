"""Coordinate-wise trimmed mean of the factors B, with a shared frozen A.

Yin et al., "Byzantine-Robust Distributed Learning", arXiv 1803.01498, option II. Differs from the paper in: it is
applied to LoRA's factor B. All sites have equal weight.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar

from pydantic import Field

from lmray.components.aggregators.base import Aggregator, SiteUpdate, check_same_a
from lmray.errors import ConfigError
from lmray.models.ops.low_rank_mean import LowRank


class TrimmedMean(Aggregator):
    """Coordinate-wise trimmed mean, for untrusted sites. Needs adapters with a frozen A."""

    shares_a: ClassVar[bool] = True
    is_weighted: ClassVar[bool] = False
    share: Annotated[float, Field(gt=0.0, lt=0.5)] = 0.2
    """Fraction of the sites whose values are trimmed from each end, rounded up. Between 0 and 0.5."""

    def check(self, name: str, updates: Sequence[SiteUpdate]) -> None:
        check_same_a(self.name, name, updates)
        if 2 * self._count_trimmed(len(updates)) >= len(updates) > 1:
            problem = f"{len(updates)} sites trained `{name}`, and {2 * self._count_trimmed(len(updates))} are trimmed"
            raise ConfigError("aggregator.share", problem, hint="add sites, or use `median`")

    def aggregate_layer(self, parts: Sequence[LowRank], weights: Sequence[float]) -> LowRank:
        import torch

        b_KOr = torch.stack([part.b_Or for part in parts]).sort(dim=0).values
        trimmed = self._count_trimmed(len(parts))
        return LowRank(b_KOr[trimmed : len(parts) - trimmed].mean(0), parts[0].a_rI)

    def _count_trimmed(self, count: int) -> int:
        return 0 if count == 1 else -int(-self.share * count // 1)
