"""Muon: orthogonalized momentum for matrices and AdamW for everything else, both from PyTorch.

Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024; Liu et al., "Muon is Scalable for LLM
Training", arXiv 2502.16982, equation 4, whose scale lets both use AdamW's learning rate and weight decay.
Differs from the papers in: trainable embeddings and output heads are treated like any other matrix.
"""

from __future__ import annotations

from typing import Annotated, Any

import torch
from pydantic import Field
from torch.optim import Optimizer

from lmray.optim.base import OptimizerConfig, ParamGroups, Shapes, count_elements, split_weight_decay


class Muon(OptimizerConfig):
    """Muon for matrices, AdamW for the rest."""

    momentum: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.95
    """Momentum coefficient of the matrix updates."""

    def make_optimizer(self, groups: ParamGroups, *, learning_rate: float, weight_decay: float) -> Optimizer:
        return _MuonAdamw(split_weight_decay(groups, weight_decay), learning_rate, self.momentum)

    def state_bytes(self, shapes: Shapes) -> int:
        matrices = count_elements([shape for shape in shapes if len(shape) == 2])
        return 8 * count_elements(shapes) - 4 * matrices


class _MuonAdamw(Optimizer):
    """Muon and AdamW as one optimizer; they share its parameter groups and state."""

    def __init__(self, groups: list[dict[str, Any]], learning_rate: float, momentum: float):
        by_kind = [
            [{**group, "params": subset} for group in groups if (subset := [p for p in group["params"] if chosen(p)])]
            for chosen in (_is_matrix, lambda parameter: not _is_matrix(parameter))
        ]
        makers = (
            lambda part: torch.optim.Muon(part, lr=learning_rate, momentum=momentum, adjust_lr_fn="match_rms_adamw"),
            lambda part: torch.optim.AdamW(part, lr=learning_rate, fused=True),
        )
        self.parts = [make(subset) for make, subset in zip(makers, by_kind, strict=True) if subset]
        super().__init__([group for part in self.parts for group in part.param_groups], {})
        self._share_state()

    def _share_state(self) -> None:
        start = 0
        for part in self.parts:
            stop = start + len(part.param_groups)
            part.param_groups = self.param_groups[start:stop]
            part.state = self.state
            start = stop

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)  # replaces the shared groups and state with new objects
        self._share_state()

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        assert closure is None
        for part in self.parts:
            part.step()


def _is_matrix(parameter: torch.Tensor) -> bool:
    return parameter.dim() == 2
