"""Cosine decay to zero. Loshchilov & Hutter, "SGDR", arXiv 1608.03983, equation 5.

Differs from the paper in: no restarts.
"""

from __future__ import annotations

import math

from lmray.components.schedules.base import Schedule


class Cosine(Schedule):
    """Cosine decay, reaching zero after the last step."""

    def rate(self, done: int, *, steps: int, warmup: int, peak: float) -> float:
        return peak * 0.5 * (1 + math.cos(math.pi * done / steps))
