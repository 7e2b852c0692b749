"""Muon: orthogonalized momentum for matrices and AdamW for everything else, both from PyTorch.

Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024; Liu et al., "Muon is Scalable for LLM
Training", arXiv 2502.16982, equation 4, whose scale lets both use AdamW's learning rate and weight decay.
Differs from the papers in: trainable embeddings and output heads are treated like any other matrix.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.components.optim.base import OptimizerConfig, ParamGroups, Shapes, count_elements, split_weight_decay

if TYPE_CHECKING:
    from torch.optim import Optimizer


class Muon(OptimizerConfig):
    """Muon for matrices, AdamW for the rest."""

    momentum: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.95
    """Momentum coefficient of the matrix updates."""

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        from lmray.components.optim._muon_adamw import MuonAdamw

        return MuonAdamw(split_weight_decay(groups, weight_decay), learning_rate, self.momentum)

    def state_bytes(self, shapes: Shapes) -> int:
        matrices = count_elements([shape for shape in shapes if len(shape) == 2])
        return 8 * count_elements(shapes) - 4 * matrices
