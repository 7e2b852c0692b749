"""Constant learning rate after the warmup."""

from __future__ import annotations

from lmray.components.schedules.base import Schedule


class Constant(Schedule):
    """Stays at the peak learning rate."""

    def rate(self, done: int, *, steps: int, warmup: int, peak: float) -> float:
        return peak
