"""Base class of the `bitsandbytes` optimizers, and the size of their 8-bit state.

Dettmers et al., "8-bit Optimizers via Block-wise Quantization", arXiv 2110.02861, section 2: 8 bits per element and one
scale per block.
"""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING, ClassVar

from lmray.common.libraries import import_bitsandbytes
from lmray.components.optim.base import OptimizerConfig, ParamGroups, Shapes, split_weight_decay

if TYPE_CHECKING:
    from torch.optim import Optimizer

MIN_8BIT_SIZE = 4096
"""Parameters with fewer elements have float32 state."""
BLOCK = 256
"""Elements per float32 scale."""
PAGED_GPU_REASON = "it pages its state out of GPU memory"


class BitsandbytesOptimizer(OptimizerConfig):
    """An optimizer from `bitsandbytes.optim`."""

    packages = ("bitsandbytes",)
    library_class: ClassVar[str]
    """The name of the optimizer's class in `bitsandbytes.optim`."""

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        make = getattr(import_bitsandbytes().optim, self.library_class)
        return make(split_weight_decay(groups, weight_decay), lr=learning_rate, **self.optimizer_kwargs)


def count_8bit_state_bytes(shapes: Shapes) -> int:
    """Size of AdamW's two moments in 8 bits, for parameters of `shapes`."""
    return 2 * sum(4 * size if size < MIN_8BIT_SIZE else size + 4 * -(-size // BLOCK) for size in map(prod, shapes))
