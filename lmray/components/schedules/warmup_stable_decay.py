"""Warmup-stable-decay (WSD). Hu et al., "MiniCPM", arXiv 2404.06395, equation 1.

Differs from the paper in: the decay is a cosine by default.
"""

from __future__ import annotations

import math
from typing import Annotated, Literal

from pydantic import Field

from lmray.components.schedules.base import Schedule

SHAPES = {
    "cosine": lambda progress: 0.5 * (1 + math.cos(math.pi * progress)),
    "linear": lambda progress: 1 - progress,
    "1-sqrt": lambda progress: 1 - math.sqrt(progress),
}


class WarmupStableDecay(Schedule):
    """Stays at the peak learning rate, then decays at the end."""

    decay_ratio: Annotated[float, Field(gt=0.0, le=1.0)] = 0.1
    """Length of the decay phase, as a fraction of the steps after the warmup."""
    decay_type: Literal["cosine", "linear", "1-sqrt"] = "cosine"
    """Shape of the decay."""
    min_lr_ratio: Annotated[float, Field(ge=0.0, le=1.0)] = 0.0
    """Learning rate after the last step, as a fraction of the peak."""

    def rate(self, done: int, *, steps: int, warmup: int, peak: float) -> float:
        decay_steps = max(1, round(self.decay_ratio * steps))
        progress = max(0, done - (steps - decay_steps)) / decay_steps
        return peak * (self.min_lr_ratio + (1 - self.min_lr_ratio) * SHAPES[self.decay_type](progress))
