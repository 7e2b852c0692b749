"""Stochastic gradient descent, with optional momentum, from PyTorch.

Sutskever et al., "On the importance of initialization and momentum in deep learning", ICML 2013, equations 1 and 2.
Differs from the paper in: the learning rate multiplies the whole velocity, as in PyTorch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.components.optim.base import OptimizerConfig, ParamGroups, Shapes, count_elements, split_weight_decay

if TYPE_CHECKING:
    from torch.optim import Optimizer


class Sgd(OptimizerConfig):
    """SGD with optional momentum."""

    elementwise = True

    momentum: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.0
    """Momentum coefficient. 0: no momentum, and no optimizer state."""

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        from torch.optim import SGD

        return SGD(split_weight_decay(groups, weight_decay), lr=learning_rate, momentum=self.momentum)

    def state_bytes(self, shapes: Shapes) -> int:
        return 4 * count_elements(shapes) if self.momentum else 0
