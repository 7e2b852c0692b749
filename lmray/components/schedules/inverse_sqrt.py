"""Inverse square root decay. Vaswani et al., arXiv 1706.03762, equation 3.

Differs from the paper in: the peak is the job's learning rate.
"""

from __future__ import annotations

import math
from typing import Annotated

from pydantic import Field

from lmray.components.schedules.base import Schedule


class InverseSqrt(Schedule):
    """Inverse square root decay, independent of the total number of steps."""

    timescale: Annotated[int, Field(ge=1)] | None = None
    """Timescale of the decay, in steps: the rate is peak / sqrt(1 + steps since warmup / timescale). Default: the
    warmup steps, or 10000 without warmup."""

    def rate(self, done: int, *, steps: int, warmup: int, peak: float) -> float:
        scale = self.timescale or warmup or 10_000
        return peak / math.sqrt((done + scale) / scale)
