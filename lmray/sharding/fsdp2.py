"""Fully sharded data parallel (FSDP2): weights, gradients and optimizer state are sharded with torch's `fully_shard`.

Zhao et al., "PyTorch FSDP: Experiences on Scaling Fully Sharded Data Parallel", arXiv 2304.11277, in its second version
(one DTensor per parameter). Each worker computes its part of the batch, all-gathering one block's weights at a time.
Differs from the paper in: gradients are summed, not averaged, because the policy divides by the global token count;
they are reduced after every micro-batch, so that no worker ever holds the full model's gradients.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, get_args

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, MixedPrecisionPolicy, OffloadPolicy, fully_shard
from torch.distributed.tensor import DTensor

from lmray.errors import ConfigError
from lmray.models.kinds import unwrap_peft
from lmray.sharding._blocks import find_blocks
from lmray.sharding._ranks import DistributedCollectives, broadcast_weights, ensure_process_group
from lmray.sharding._state import save_sharded, trained_weights
from lmray.sharding._whole import BaseParallelModel
from lmray.sharding.base import Fill, MakeOptimizer, ModelNeeds, ParallelModel, ShardedState, Sharding


class Fsdp2(Sharding):
    """Fully sharded data parallel: each worker holds a shard of the model."""

    sharded_state: ClassVar[frozenset[ShardedState]] = frozenset(get_args(ShardedState))
    cpu_offload: bool = False
    """Keeps the shards of weights, gradients and optimizer state in host memory, and runs the optimizer step there."""
    reshard_after_forward: bool = True
    """Frees all-gathered weights between the forward and the backward pass. False is faster, but the backward pass
    starts with all weights in memory."""

    def resolve(self, *, workers: int, need: ModelNeeds | None = None) -> tuple[Sharding, str]:
        return self, "set by the job"

    def parallelize(
        self,
        model: torch.nn.Module,
        make_optimizer: MakeOptimizer,
        device: str,
        *,
        dtype: str = "float32",
        fill: Fill | None = None,
    ) -> ParallelModel:
        ensure_process_group()
        kind = torch.device(device).type
        settings = {
            "mesh": init_device_mesh(kind, (dist.get_world_size(),)),
            "reshard_after_forward": self.reshard_after_forward,
            "mp_policy": _precision(dtype),
            "offload_policy": CPUOffloadPolicy(pin_memory=kind == "cuda") if self.cpu_offload else OffloadPolicy(),
        }
        if fill is None:  # each rank shards its own copy, so the copies must be identical
            broadcast_weights(model)
        for module in (*_blocks(model), model):
            fully_shard(module, **settings)
        if fill is not None:
            fill(model, "cpu" if self.cpu_offload else device)
        for module in model.modules():
            if isinstance(module, FSDPModule):  # gradients are summed, not averaged
                module.set_gradient_divide_factor(1.0)
                module.set_force_sum_reduction_for_comms(True)
        return _FsdpModel(model, make_optimizer(model), torch.device(device))


@dataclass
class _FsdpModel(DistributedCollectives, BaseParallelModel):
    is_replicated: bool = field(default=False, init=False)
    saves_independently: bool = field(default=False, init=False)
    can_retry_step: bool = field(default=False, init=False)
    """FSDP2 keeps internal state from the aborted pass."""
    device: torch.device

    def clip_grad_norm(self, max_norm: float) -> torch.Tensor:
        norm = torch.nn.utils.clip_grad_norm_(self.trainable_parameters, max_norm)
        return norm.full_tensor() if isinstance(norm, DTensor) else norm

    def zero_grad(self) -> None:
        self.optimizer.zero_grad(set_to_none=True)
        self._reshard()

    def _reshard(self) -> None:
        """Frees all-gathered weights, which an aborted step or an evaluation may have left in place of the shards."""
        for module in self.model.modules():
            if isinstance(module, FSDPModule):
                module.reshard()

    def full_state_dict(self, *, trained_only: bool = True) -> dict[str, torch.Tensor] | None:
        self._reshard()
        options = StateDictOptions(full_state_dict=True, cpu_offload=True, ignore_frozen_params=trained_only)
        state: dict[str, Any] = get_model_state_dict(self.model, options=options)
        if dist.get_rank() != 0:
            return None
        trained = trained_weights(self.model, self.optimizer)
        return {name: tensor for name, tensor in state.items() if name in trained or not trained_only}

    def save(self, folder: Path) -> None:
        self._reshard()
        save_sharded(self._collect_saved_weights(), self.optimizer, folder)


def _blocks(model: torch.nn.Module) -> list[torch.nn.Module]:
    if not (blocks := find_blocks(model)):
        problem = f"{type(unwrap_peft(model)).__name__} does not declare its transformer blocks (`_no_split_modules`)"
        raise ConfigError("sharding", problem, allowed="ddp, single")
    return blocks


def _precision(dtype: str) -> MixedPrecisionPolicy:
    """Gradients are reduced in float32, whatever the compute dtype."""
    if dtype == "float32":
        return MixedPrecisionPolicy()
    return MixedPrecisionPolicy(param_dtype=getattr(torch, dtype), reduce_dtype=torch.float32)
