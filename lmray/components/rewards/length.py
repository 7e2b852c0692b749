"""Length reward: a soft penalty for overlong completions.

Yu et al., "DAPO", arXiv 2503.14476, equation 13. Differs from the paper in: counts from 0 to 1, not from -1 to 0.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field, model_validator

from lmray.components.rewards.base import Reward, RewardInput


class Length(Reward):
    """1 for a short completion, 0 for an overlong one, and linear in between."""

    short: Annotated[int, Field(ge=0)]
    """Length in tokens up to which a completion gets reward 1."""
    long: Annotated[int, Field(ge=1)]
    """Length in tokens from which a completion gets reward 0; must be greater than `short`."""

    @model_validator(mode="after")
    def _check_order(self):
        if self.long <= self.short:
            raise ValueError(f"`long` {self.long} must be greater than `short` {self.short}")
        return self

    def score(self, completion: RewardInput) -> float:
        return min(1.0, max(0.0, (self.long - completion.num_tokens) / (self.long - self.short)))
