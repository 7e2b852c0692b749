"""AdamW: Adam with decoupled weight decay, in PyTorch's fused implementation.

Loshchilov & Hutter, "Decoupled Weight Decay Regularization", arXiv 1711.05101, algorithm 2.
Differs from the paper in: nothing; weight decay is multiplied by the learning rate, as is now standard.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from lmray.components.optim._adamw import AdamwConfig
from lmray.components.optim.base import ParamGroups, Shapes, count_elements, split_weight_decay

if TYPE_CHECKING:
    from torch.optim import Optimizer


class AdamwTorch(AdamwConfig):
    """PyTorch's fused AdamW."""

    elementwise = True

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        from torch.optim import AdamW

        return AdamW(split_weight_decay(groups, weight_decay), lr=learning_rate, fused=True, **self.optimizer_kwargs)

    def state_bytes(self, shapes: Shapes) -> int:
        return 8 * count_elements(shapes)
