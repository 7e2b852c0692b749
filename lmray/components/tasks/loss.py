"""Held-out loss and perplexity, over the supervised tokens of all held-out examples."""

from __future__ import annotations

import math
from collections.abc import Sequence

from lmray.components.tasks.base import ScoredExample, Task


class Loss(Task):
    """`eval.loss` and `eval.perplexity`."""

    metrics = ("loss", "perplexity")

    def aggregate(self, scored: Sequence[ScoredExample]) -> dict[str, float]:
        """`statistics` are an example's summed loss in nats and its number of supervised tokens."""
        total, count = (math.fsum(item.statistics[index] for item in scored) for index in (0, 1))
        return {"loss": total / count, "perplexity": math.exp(total / count)}
