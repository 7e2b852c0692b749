"""A model under DDP: sums its gradients over the ranks, in buckets."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from pathlib import Path

import torch
import torch.distributed as dist

from lmray.components.sharding._ranks import DistributedCollectives
from lmray.components.sharding._whole import BaseParallelModel
from lmray.components.sharding.base import RetryingWrite

BUCKET_BYTES = 64 * 2**20
"""Approximate size of a gradient bucket. Larger buckets mean less latency, but each needs a temporary copy."""


@dataclass
class DdpModel(DistributedCollectives, BaseParallelModel):
    """The `ParallelModel` of DDP. All ranks have the same weights and optimizer state, so only rank 0 saves them."""

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        loss.backward()
        if last and dist.get_world_size() > 1:
            self._sum_gradients()

    def full_state_dict(self, *, trained_only: bool = True) -> dict[str, torch.Tensor] | None:
        if dist.get_rank() != 0:
            return None
        return super().full_state_dict(trained_only=trained_only)

    def save(self, folder: Path) -> None:
        if dist.get_rank() == 0:
            super().save(folder)

    def save_async(self, folder: Path, write: RetryingWrite) -> Callable[[], object]:
        if dist.get_rank() != 0:
            return lambda: None
        return super().save_async(folder, write)

    def _sum_gradients(self) -> None:
        """All-reduces the gradient of each parameter that has one on any rank. The optimizer skips the others."""
        # Ranks may differ in which parameters their rows have reached, but must all reduce the same tensors. The flags
        # are on the host, so that reading them does not wait for the GPU.
        trained = self.trainable_parameters
        has_grad = torch.tensor([parameter.grad is not None for parameter in trained], dtype=torch.int32)
        dist.all_reduce(has_grad, dist.ReduceOp.MAX)

        gradients = []
        for parameter in compress(trained, has_grad.tolist()):
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            gradients.append(parameter.grad)

        for bucket in _buckets(gradients):
            flat = torch.cat([gradient.flatten() for gradient in bucket])
            dist.all_reduce(flat)
            sizes = [gradient.numel() for gradient in bucket]
            for gradient, summed in zip(bucket, flat.split(sizes), strict=True):
                gradient.copy_(summed.view_as(gradient))


def _buckets(gradients: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yields `gradients` in order, in buckets that each take one all-reduce. A bucket ends where it is full or the
    dtype changes."""
    bucket: list[torch.Tensor] = []
    num_bytes = 0
    for gradient in gradients:
        is_full = num_bytes + gradient.nbytes > BUCKET_BYTES
        if bucket and (is_full or bucket[0].dtype != gradient.dtype):
            yield bucket
            bucket = []
            num_bytes = 0
        bucket.append(gradient)
        num_bytes += gradient.nbytes
    if bucket:
        yield bucket
