"""Adafactor: a second moment factored into a row and a column vector, and no first moment.

Shazeer & Stern, "Adafactor: Adaptive Learning Rates with Sublinear Memory Cost", arXiv 1804.04235, algorithm 4, via
`transformers`, with its Trainer's settings.
Differs from the paper in: the job's learning rate is used, without relative step sizes or parameter scaling.
"""

from __future__ import annotations

from math import prod
from typing import TYPE_CHECKING

from lmray.components.optim.base import OptimizerConfig, ParamGroups, Shapes, split_weight_decay

if TYPE_CHECKING:
    from torch.optim import Optimizer


class Adafactor(OptimizerConfig):
    """Adafactor: adaptive learning rates with almost no optimizer state."""

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        from transformers import Adafactor as _Adafactor

        split = split_weight_decay(groups, weight_decay)
        return _Adafactor(split, lr=learning_rate, scale_parameter=False, relative_step=False)

    def state_bytes(self, shapes: Shapes) -> int:
        return sum(4 * (shape[-2] + shape[-1] if len(shape) > 1 else prod(shape)) for shape in shapes)
