"""AdamW with 8-bit moments that are paged between GPU and host memory on demand, via `bitsandbytes`.

Dettmers et al., "QLoRA: Efficient Finetuning of Quantized LLMs", arXiv 2305.14314, section 3.
Differs from the paper in: state loaded from a checkpoint stays on the GPU.
"""

from __future__ import annotations

from lmray.optim._bitsandbytes import PAGES, Bitsandbytes, eight_bit_means_bytes
from lmray.optim.base import Shapes


class PagedAdamw8bit(Bitsandbytes):
    """Paged 8-bit AdamW: a quarter of the optimizer state."""

    needs_gpu = PAGES
    library_class = "PagedAdamW8bit"

    def state_bytes(self, shapes: Shapes) -> int:
        return eight_bit_means_bytes(shapes)
