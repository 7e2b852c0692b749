"""The optimizer of `muon`, which joins PyTorch's Muon and AdamW."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer


class MuonAdamw(Optimizer):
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

    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        assert closure is None
        for part in self.parts:
            part.step()


def _is_matrix(parameter: torch.Tensor) -> bool:
    return parameter.dim() == 2
