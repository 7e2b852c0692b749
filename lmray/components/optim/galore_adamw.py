"""GaLore: AdamW in the subspace of the gradient's leading singular vectors, for full fine-tuning in little memory.

Zhao et al., "GaLore: Memory-Efficient LLM Training by Gradient Low-Rank Projection", arXiv 2403.03507, algorithm 2, via
`galore-torch`.
Differs from the paper in: nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from pydantic import Field

from lmray.common.libraries import import_bitsandbytes
from lmray.components.optim._projected import ProjectedOptimizer, register_projector_hooks
from lmray.components.optim.base import ParamGroups

if TYPE_CHECKING:
    from torch.optim import Optimizer


class GaloreAdamw(ProjectedOptimizer):
    """GaLore: AdamW on low-rank projections of the gradients."""

    packages = ("galore_torch", "bitsandbytes")
    options: ClassVar[dict[str, Any]] = {"proj_type": "std"}
    scale: Annotated[float, Field(gt=0.0)] = 0.25
    """Scale factor of the projected update: the paper's alpha."""

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        import_bitsandbytes()  # before the library does
        from galore_torch.adamw import AdamW  # type: ignore[import-not-found]
        from galore_torch.galore_projector import GaLoreProjector  # type: ignore[import-not-found]

        split: Any = self.split_groups(groups, weight_decay)
        optimizer = AdamW(split, lr=learning_rate, no_deprecation_warning=True)
        return register_projector_hooks(optimizer, GaLoreProjector, ("ortho_matrix",))
