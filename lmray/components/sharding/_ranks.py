"""Collectives that the multi-rank strategies share."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from lmray.torch_internals import get_group_timeout


def ensure_process_group(device: str = "cpu") -> None:
    """Initializes a single-process group if there is no process group yet."""
    if not dist.is_initialized():
        backend = "gloo" if torch.device(device).type == "cpu" else "cpu:gloo,cuda:nccl"
        dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]


def get_collective_timeout(device_type: str) -> timedelta | None:
    """The timeout of the default process group, if its backend has one. Pass it to every new group: with torch's own
    (NCCL: ten minutes), that would ignore `resources.step_timeout_s`, and fire before the more informative watchdog."""
    world: Any = dist.group.WORLD
    return get_group_timeout(world, device_type)


class DistributedCollectives:
    """The collectives of a `ParallelModel`, over the default process group. Numbers and host tensors go through gloo,
    without waiting for a GPU."""

    def all_reduce_sum(self, value: float) -> float:
        if dist.get_world_size() == 1:
            return value
        total = torch.tensor(value, dtype=torch.float64)
        dist.all_reduce(total)
        return total.item()

    def all_reduce_tensor(self, tensor: torch.Tensor) -> torch.Tensor:
        return self._run(dist.all_reduce, tensor)

    def broadcast(self, tensor: torch.Tensor) -> torch.Tensor:
        return self._run(lambda copy: dist.broadcast(copy, src=0), tensor)

    def _run(self, collective: Callable[[torch.Tensor], object], tensor: torch.Tensor) -> torch.Tensor:
        if dist.get_world_size() == 1:
            return tensor
        copy = tensor.detach().clone(memory_format=torch.contiguous_format)
        collective(copy)
        return copy


@torch.no_grad()
def broadcast_weights(model: torch.nn.Module) -> None:
    """Broadcasts rank 0's weights: adapter factors and residual weights from a decomposition differ between machines,
    which would make the summed gradients wrong. Quantized weights are never decomposed, and are skipped."""
    if dist.get_world_size() == 1:
        return
    for parameter in model.parameters():
        if parameter.is_floating_point():
            dist.broadcast(parameter, src=0)
