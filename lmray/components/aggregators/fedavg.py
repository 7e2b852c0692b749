"""FedAvg: averages the factors A and the factors B separately.

McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", arXiv 1602.05629, algorithm
1, applied to LoRA as by Zhang et al., arXiv 2305.05644. Differs from the papers in: nothing. The product of the means
is not the mean of the products: the error grows as sites drift apart within a round.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from lmray.components.aggregators.base import Aggregator, SiteUpdate, check_same_ranks
from lmray.models.ops.low_rank_mean import LowRank


class Fedavg(Aggregator):
    """FedAvg on the LoRA factors. Needs equal ranks; not exact."""

    supports_secure_aggregation: ClassVar[bool] = True

    def check(self, name: str, updates: Sequence[SiteUpdate]) -> None:
        check_same_ranks(self.name, name, updates)

    def aggregate_layer(self, parts: Sequence[LowRank], weights: Sequence[float]) -> LowRank:
        pairs = list(zip(parts, weights, strict=True))
        return LowRank(*(sum(weight * part[side] for part, weight in pairs) for side in (0, 1)))  # type: ignore[arg-type]
