"""A model with a plain torch optimizer: the base of the `single`, `ddp` and `fsdp2` strategies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import torch

from lmray.components.sharding._state import list_shards, load_state, save_unsharded, stage_unsharded, trained_weights
from lmray.components.sharding.base import RetryingWrite


@dataclass
class BaseParallelModel:
    """A `ParallelModel` on a single rank. Subclasses add the communication between ranks."""

    is_replicated: bool = field(default=True, init=False)
    saves_independently: bool = field(default=True, init=False)
    can_abort_step: bool = field(default=True, init=False)
    can_retry_step: bool = field(default=True, init=False)
    extra_weights: dict[str, torch.Tensor] = field(default_factory=dict, init=False)
    context_parallel: int = field(default=1, init=False)
    model: torch.nn.Module
    optimizer: torch.optim.Optimizer

    @property
    def trainable_parameters(self) -> list[torch.nn.Parameter]:
        return [parameter for parameter in self.model.parameters() if parameter.requires_grad]

    def _collect_saved_weights(self) -> dict[str, torch.Tensor]:
        return {**trained_weights(self.model, self.optimizer), **self.extra_weights}

    def all_reduce_sum(self, value: float) -> float:
        return value

    def all_reduce_tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor

    def broadcast(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        loss.backward()

    def clip_grad_norm(self, max_norm: float) -> torch.Tensor:
        return torch.nn.utils.clip_grad_norm_(self.trainable_parameters, max_norm)

    def optimizer_step(self, *, on_update: Callable[[], None] | None = None) -> None:
        self.optimizer.step()
        if on_update is not None:
            on_update()
        self.optimizer.zero_grad(set_to_none=True)

    def zero_grad(self) -> None:
        self.optimizer.zero_grad(set_to_none=True)

    def close(self) -> None:
        return

    def reshard(self) -> None:
        return

    def full_state_dict(self, *, trained_only: bool = True) -> dict[str, torch.Tensor] | None:
        state = trained_weights(self.model, self.optimizer) if trained_only else self.model.state_dict()
        return {name: tensor.detach().to("cpu") for name, tensor in state.items()}

    def gather_weight(self, weight: torch.Tensor, dtype: torch.dtype, rank: int) -> torch.Tensor | None:
        return weight

    def set_weight(self, weight: torch.Tensor, read: Callable[[slice], torch.Tensor]) -> None:
        weight.detach().copy_(read(slice(None)))

    def save(self, folder: Path) -> None:
        save_unsharded(self._collect_saved_weights(), self.optimizer, folder)

    def save_async(self, folder: Path, write: RetryingWrite) -> Callable[[], object]:
        return partial(write, stage_unsharded(self._collect_saved_weights(), self.optimizer, folder))

    def list_shards(self, folder: Path) -> set[str]:
        return list_shards(self._collect_saved_weights(), self.optimizer, folder)

    def load(self, folder: Path) -> None:
        load_state(self._collect_saved_weights(), self.optimizer, folder)
