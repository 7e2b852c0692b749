"""The state of a search for pruning masks, as a checkpoint holds it. It has only tensors, and so no format number."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def upgrade_search_state(state: Mapping[str, Any], *, learning_rate: float | None, update_steps: int) -> dict[str, Any]:
    """Returns `state` with the `learning_rate` at which its search has run.

    Args:
        state: The stored tensors by name.
        learning_rate: The rate that the job sets, or None for the default.
        update_steps: The steps of the search that update its generator.
    """
    if "learning_rate" in state:
        return dict(state)

    # The rate has been stored since the default rate of short searches is capped. This is the default without the cap.
    if learning_rate is None:
        learning_rate = 3.0 / (0.8 * 64 * max(1, update_steps) / 2)
    return {**state, "learning_rate": learning_rate}
