"""FLoRA stacking: the exact mean of the sites' updates, for any ranks and scales.

Wang et al., "FLoRA", arXiv 2409.05976, section 3.2. Differs from the paper in: the stack, which grows with the number
of sites, is compressed by truncated SVD to save bandwidth.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from lmray.components.aggregators.base import Aggregator
from lmray.models.ops.low_rank_mean import LowRank, stack_low_rank, truncate_rank


class Stack(Aggregator):
    """FLoRA stacking: the exact mean, also for unequal ranks."""

    averages: ClassVar[Literal["products", "factors"]] = "products"
    max_rank: Annotated[int, Field(ge=1)] = 128
    """Maximum rank of the aggregated adapter, per layer."""
    energy: Annotated[float, Field(gt=0.0, le=1.0)] = 0.999999
    """Fraction of the mean's squared singular values that the result retains, unless `max_rank` cuts it first."""

    def aggregate_layer(self, parts: Sequence[LowRank], weights: Sequence[float]) -> LowRank:
        return truncate_rank(stack_low_rank(parts, weights), max_rank=self.max_rank, energy=self.energy)
