"""AdamW with 8-bit moments that are paged between GPU and host memory on demand, via `bitsandbytes`.

Dettmers et al., "QLoRA: Efficient Finetuning of Quantized LLMs", arXiv 2305.14314, section 3.
Differs from the paper in: state loaded from a checkpoint stays on the GPU.
"""

from __future__ import annotations

from lmray.components.optim._adamw import AdamwConfig
from lmray.components.optim._bitsandbytes import PAGED_GPU_REASON, BitsandbytesOptimizer, count_8bit_state_bytes
from lmray.components.optim.base import Shapes


class PagedAdamw8bit(AdamwConfig, BitsandbytesOptimizer):
    """Paged 8-bit AdamW: a quarter of the optimizer state."""

    needs_gpu = PAGED_GPU_REASON
    library_class = "PagedAdamW8bit"

    def state_bytes(self, shapes: Shapes) -> int:
        return count_8bit_state_bytes(shapes)
