"""Stores the loss scale of `float16` training in checkpoints. The policy applies and updates it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.amp.grad_scaler import GradScaler

from lmray.train.callbacks.base import TrainerCallback


class LossScaleCallback(TrainerCallback):
    """The state of `scaler`, which is the same on all ranks."""

    def __init__(self, scaler: GradScaler):
        self._scaler = scaler

    def state_dict(self) -> dict[str, Any]:
        return self._scaler.state_dict()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self._scaler.load_state_dict(dict(state_dict))
