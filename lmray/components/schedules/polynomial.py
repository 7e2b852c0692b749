"""Polynomial learning rate decay."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from lmray.components.schedules.base import Schedule


class Polynomial(Schedule):
    """Polynomial decay to `lr_end`."""

    power: Annotated[float, Field(gt=0.0)] = 1.0
    """Exponent of the decay. 1: linear."""
    lr_end: Annotated[float, Field(ge=0.0)] = 1e-7
    """Learning rate after the last step; capped at the peak."""

    def rate(self, done: int, *, steps: int, warmup: int, peak: float) -> float:
        end = min(self.lr_end, peak)
        return end + (peak - end) * (1 - done / steps) ** self.power
