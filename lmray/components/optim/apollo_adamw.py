"""APOLLO: channel-wise gradient scaling, estimated by AdamW in a random low-rank projection.

Zhu et al., "APOLLO: SGD-like Memory, AdamW-level Performance", arXiv 2412.05270, algorithm 1, via `apollo-torch`.
Differs from the paper in: nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from lmray.common.libraries import import_bitsandbytes
from lmray.components.optim._projected import ProjectedOptimizer, register_projector_hooks
from lmray.components.optim.base import ParamGroups

if TYPE_CHECKING:
    from torch.optim import Optimizer


class ApolloAdamw(ProjectedOptimizer):
    """APOLLO: AdamW's scaling from a low-rank projection, applied to the full gradients."""

    packages = ("apollo_torch", "bitsandbytes")
    options: ClassVar[dict[str, Any]] = {"proj": "random", "proj_type": "std", "scale_type": "channel"}

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        import_bitsandbytes()  # before the library does
        from apollo_torch.apollo import AdamW  # type: ignore[import-not-found]
        from apollo_torch.random_projector import GradientProjector  # type: ignore[import-not-found]

        split: Any = self.split_groups(groups, weight_decay)
        optimizer = AdamW(split, lr=learning_rate)
        return register_projector_hooks(optimizer, GradientProjector, ("ortho_matrix", "seed"))
