"""A model that FSDP2 has sharded: its backward pass, its gathered weights and its checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from lmray.components.sharding._ranks import (
    DistributedCollectives,
)
from lmray.components.sharding._state import list_result_weights, save_sharded, stage_sharded
from lmray.components.sharding._whole import BaseParallelModel
from lmray.components.sharding.base import RetryingWrite
from lmray.models.layers import find_decoder_layers
from lmray.models.loading.sharded_load import get_local_rows

WRITE_TIMEOUT = timedelta(hours=2)
"""How long a rank waits for the slowest to write its shard."""


@dataclass
class FsdpModel(DistributedCollectives, BaseParallelModel):
    """The `ParallelModel` of FSDP2. Its parameters are DTensors, of which this rank holds some rows."""

    is_replicated: bool = field(default=False, init=False)
    saves_independently: bool = field(default=False, init=False)
    can_retry_step: bool = field(default=False, init=False)
    """An aborted step cannot be repeated, because FSDP2 keeps internal state from the aborted pass."""
    device: torch.device

    def all_reduce_sum(self, value: float) -> float:
        # The ranks of a context-parallel group all add the same value, which must count once.
        return super().all_reduce_sum(value) / self.context_parallel

    def all_reduce_tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        total = super().all_reduce_tensor(tensor)
        if self.context_parallel == 1:
            return total
        return (total / self.context_parallel).to(total.dtype)  # the division turns integers into floats

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        # With hybrid sharding, gradients cross between the groups only after the last micro-batch. Only the decoder
        # layers wait for it: other blocks, such as a vision tower's, may not run in that micro-batch.
        for layer in self._layers:
            layer.set_requires_all_reduce(last, recurse=False)

        if self.context_parallel > 1:  # each rank of the group has the whole loss, and their gradients are summed
            loss = loss / self.context_parallel
        loss.backward()

    @cached_property
    def _layers(self) -> list[Any]:
        return [layer for layer in find_decoder_layers(self.model) if isinstance(layer, FSDPModule)]

    def clip_grad_norm(self, max_norm: float) -> torch.Tensor:
        norm = torch.nn.utils.clip_grad_norm_(self.trainable_parameters, max_norm)
        return norm.full_tensor() if isinstance(norm, DTensor) else norm

    def zero_grad(self) -> None:
        self.optimizer.zero_grad(set_to_none=True)
        self.reshard()  # an aborted pass may have left weights gathered

    def reshard(self) -> None:
        for module in self.model.modules():
            if isinstance(module, FSDPModule):
                module.reshard()

    def full_state_dict(self, *, trained_only: bool = True) -> dict[str, torch.Tensor] | None:
        self.reshard()
        state = list_result_weights(self.model) if trained_only else self.model.state_dict(keep_vars=True)
        distinct = {id(tensor): tensor for tensor in state.values()}  # tied weights are gathered once
        copies: dict[int, torch.Tensor] = {}
        for key, tensor in distinct.items():
            whole = self.gather_weight(tensor, tensor.dtype, 0)
            if whole is not None:
                copies[key] = whole.detach().to("cpu", copy=True)

        if dist.get_rank() != 0:
            return None
        return {name: copies[id(tensor)] for name, tensor in state.items()}

    def gather_weight(self, weight: torch.Tensor, dtype: torch.dtype, rank: int) -> torch.Tensor | None:
        if isinstance(weight, DTensor):
            if not weight.is_floating_point():  # packed weights stay bytes
                dtype = weight.dtype
            # The shard is cast before it is gathered, and moved to the device in case it is offloaded.
            shard: Any = weight.detach().to(self.device, dtype)
            weight = shard.full_tensor()
        return weight if dist.get_rank() == rank else None

    def set_weight(self, weight: torch.Tensor, read: Callable[[slice], torch.Tensor]) -> None:
        assert isinstance(weight, DTensor)
        local = weight.detach().to_local()  # type: ignore[attr-defined]
        if len(local) > 0:  # a weight with few rows may leave this rank none
            local.copy_(read(get_local_rows(weight)))

    def save(self, folder: Path) -> None:
        self.reshard()
        save_sharded(self._collect_saved_weights(), self.optimizer, folder)

    def save_async(self, folder: Path, write: RetryingWrite) -> Callable[[], object]:
        self.reshard()
        return stage_sharded(self._collect_saved_weights(), self.optimizer, folder, self._writers)

    @cached_property
    def _writers(self) -> Any:
        """The process group of the threads that write checkpoints. They cannot share one with the training steps."""
        return dist.new_group(backend="gloo", timeout=WRITE_TIMEOUT)
