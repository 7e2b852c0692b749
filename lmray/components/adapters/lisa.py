"""LISA: trains everything outside the decoder layers, plus a few decoder layers that are resampled periodically.

Pan et al., "LISA: Layerwise Importance Sampling for Memory-Efficient Large Language Model Fine-Tuning", arXiv
2403.17919, algorithm 1. Only the active layers have gradients and optimizer state.
Differs from the paper in: layers are sampled uniformly, as in its experiments; a layer's optimizer state is reset each
time it is sampled.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from lmray.components.adapters._whole import FullModelAdapter, find_decoder_layer_list
from lmray.errors import ConfigError

if TYPE_CHECKING:
    import torch


class Lisa(FullModelAdapter):
    """Full fine-tuning of a few randomly sampled layers at a time."""

    lisa_activated_layers: Annotated[int, Field(ge=1)] = 2
    """Number of decoder layers trained at a time."""
    lisa_interval_steps: Annotated[int, Field(ge=1)] = 20
    """Optimizer steps between two samplings of the active layers."""

    def attach(self, model: torch.nn.Module, *, seed: int) -> torch.nn.Module:
        seeded: Any = model
        count = len(find_decoder_layer_list(model))
        if self.lisa_activated_layers > count:
            found = f"is {self.lisa_activated_layers}"
            allowed = f"1 to {count}, the model's layers"
            raise ConfigError("adapter.lisa_activated_layers", found, allowed=allowed)
        self._unfreeze(model, self._list_allowed(model))
        seeded.lisa_seed = seed
        self._sample_layers(model, 0)
        return model

    def with_tokens(self, ids: Sequence[int]) -> Lisa:
        return self

    @property
    def needs_unsharded_weights(self) -> bool:
        return True

    def trainable_parameters(self, model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
        in_layers = set(find_decoder_layer_list(model).parameters())
        return {
            name: weight for name, weight in model.named_parameters() if weight.requires_grad or weight in in_layers
        }

    def after_step(self, model: torch.nn.Module, step: int) -> None:
        if step % self.lisa_interval_steps == 0:
            self._sample_layers(model, step)

    def resume(self, model: torch.nn.Module, state: Mapping[str, torch.Tensor], *, step: int) -> None:
        self._sample_layers(model, step)

    def _sample_layers(self, model: torch.nn.Module, step: int) -> None:
        """Unfreezes the layers to train after `step`. The choice depends only on the seed and the interval."""
        layers = find_decoder_layer_list(model)
        rng = random.Random(f"{model.lisa_seed} {step // self.lisa_interval_steps}")
        active = set(rng.sample(range(len(layers)), self.lisa_activated_layers))
        for index, layer in enumerate(layers):
            layer.requires_grad_(index in active)
