"""FlexLoRA: the best approximation of a given rank to the mean of the sites' updates.

Bai et al., "Federated Fine-tuning of Large Language Models under Heterogeneous Tasks and Client Resources" (FlexLoRA),
arXiv 2402.11505, section 3. Differs from the paper in: the SVD is computed from the factors, not from the full matrix.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from lmray.components.aggregators.base import Aggregator
from lmray.models.ops.low_rank_mean import LowRank, stack_low_rank, truncate_rank


class Svd(Aggregator):
    """FlexLoRA: truncates the mean to a fixed rank by SVD."""

    averages: ClassVar[Literal["products", "factors"]] = "products"
    r: Annotated[int, Field(ge=1)] = 8
    """Rank of the aggregated adapter, per layer."""

    def aggregate_layer(self, parts: Sequence[LowRank], weights: Sequence[float]) -> LowRank:
        return truncate_rank(stack_low_rank(parts, weights), max_rank=self.r)
