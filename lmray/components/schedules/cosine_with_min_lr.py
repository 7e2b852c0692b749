"""Cosine decay to a minimum learning rate. Loshchilov & Hutter, "SGDR", arXiv 1608.03983, equation 5.

Differs from the paper in: no restarts.
"""

from __future__ import annotations

import math
from typing import Annotated

from pydantic import Field

from lmray.components.schedules.base import Schedule


class CosineWithMinLr(Schedule):
    """Cosine decay to a fraction of the peak learning rate."""

    min_lr_rate: Annotated[float, Field(ge=0.0, le=1.0)] = 0.1
    """Minimum learning rate, as a fraction of the peak."""

    def rate(self, done: int, *, steps: int, warmup: int, peak: float) -> float:
        decay = 0.5 * (1 + math.cos(math.pi * done / steps))
        return peak * (self.min_lr_rate + (1 - self.min_lr_rate) * decay)
