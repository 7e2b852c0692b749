"""Held-out loss and perplexity, over the supervised tokens of all held-out examples."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lmray.components.tasks.base import AddUp, ScoredExample, Task


class Loss(Task):
    """`eval.loss` and `eval.perplexity`."""

    metrics = ("loss", "perplexity")

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        import numpy as np

        loss = compute_token_loss(scored, add_up)
        return {"loss": loss, "perplexity": np.exp(loss)}


def compute_token_loss(scored: Sequence[ScoredExample], add_up: AddUp) -> Any:
    """From statistics that are an example's summed loss in nats and its number of supervised tokens."""
    return add_up([item.statistics[0] for item in scored]) / add_up([item.statistics[1] for item in scored])
