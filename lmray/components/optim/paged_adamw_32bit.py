"""AdamW with float32 moments that are paged between GPU and host memory on demand, via `bitsandbytes`.

Dettmers et al., "QLoRA: Efficient Finetuning of Quantized LLMs", arXiv 2305.14314, section 3.
Differs from the paper in: state loaded from a checkpoint stays on the GPU.
"""

from __future__ import annotations

from lmray.components.optim._adamw import AdamwConfig
from lmray.components.optim._bitsandbytes import PAGED_GPU_REASON, BitsandbytesOptimizer
from lmray.components.optim.base import Shapes, count_elements


class PagedAdamw32bit(AdamwConfig, BitsandbytesOptimizer):
    """Paged AdamW."""

    needs_gpu = PAGED_GPU_REASON
    library_class = "PagedAdamW32bit"

    def state_bytes(self, shapes: Shapes) -> int:
        return 8 * count_elements(shapes)
