"""AdamW with 8-bit moments, via `bitsandbytes`.

Dettmers et al., "8-bit Optimizers via Block-wise Quantization", arXiv 2110.02861.
Differs from the paper in: nothing.
"""

from __future__ import annotations

from lmray.components.optim._adamw import AdamwConfig
from lmray.components.optim._bitsandbytes import BitsandbytesOptimizer, count_8bit_state_bytes
from lmray.components.optim.base import Shapes


class Adamw8bit(AdamwConfig, BitsandbytesOptimizer):
    """8-bit AdamW: a quarter of the optimizer state."""

    library_class = "AdamW8bit"

    def state_bytes(self, shapes: Shapes) -> int:
        return count_8bit_state_bytes(shapes)
