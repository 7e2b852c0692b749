"""Linear decay to zero."""

from __future__ import annotations

from lmray.components.schedules.base import Schedule


class Linear(Schedule):
    """Linear decay, reaching zero after the last step."""

    def rate(self, done: int, *, steps: int, warmup: int, peak: float) -> float:
        return peak * (1 - done / steps)
