"""Schedule-free AdamW: an average of the iterates is evaluated and saved, in place of learning rate decay.

Defazio et al., "The Road Less Scheduled", arXiv 2405.15682, equations 3 to 5, via `schedulefree`. Between steps the
model holds the averaged weights. Warmup still helps: `lr_scheduler_type: constant` with `warmup_ratio`.
Differs from the paper in: nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from lmray.components.optim.base import OptimizerConfig, ParamGroups, Shapes, count_elements, split_weight_decay

if TYPE_CHECKING:
    from torch.optim import Optimizer


class ScheduleFreeAdamw(OptimizerConfig):
    """Schedule-free AdamW: weight averaging instead of a learning rate schedule."""

    packages = ("schedulefree",)
    is_schedule_free = True

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        from schedulefree import AdamWScheduleFree

        return AdamWScheduleFree(split_weight_decay(groups, weight_decay), lr=learning_rate)

    def state_bytes(self, shapes: Shapes) -> int:
        return 8 * count_elements(shapes)
