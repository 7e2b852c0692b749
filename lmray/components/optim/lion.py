"""Lion: updates by the sign of the momentum, via `bitsandbytes`.

Chen et al., "Symbolic Discovery of Optimization Algorithms", arXiv 2302.06675, algorithm 2. Its learning rates are
three to ten times smaller than AdamW's.
Differs from the paper in: nothing.
"""

from __future__ import annotations

from lmray.components.optim._bitsandbytes import BitsandbytesOptimizer
from lmray.components.optim.base import Shapes, count_elements


class Lion(BitsandbytesOptimizer):
    """Lion: sign updates, with half of AdamW's optimizer state."""

    library_class = "Lion32bit"

    def state_bytes(self, shapes: Shapes) -> int:
        return 4 * count_elements(shapes)
