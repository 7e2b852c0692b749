"""Full fine-tuning: trains every weight of the language model and saves a full model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from lmray.components.adapters._whole import FullModelAdapter

if TYPE_CHECKING:
    import torch


class Full(FullModelAdapter):
    """Full fine-tuning of all weights."""

    def attach(self, model: torch.nn.Module, *, seed: int) -> torch.nn.Module:
        return self._unfreeze(model, self._list_allowed(model))

    def with_tokens(self, ids: Sequence[int]) -> Full:
        return self

    def with_head(self) -> Full:
        return self
