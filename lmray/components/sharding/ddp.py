"""Data parallel training (DDP): each worker holds the full model and computes its part of the batch.

Li et al., "PyTorch Distributed: Experiences on Accelerating Data Parallel Training", arXiv 2006.15704.
Differs from the paper in: gradients are summed, not averaged, because the policy divides by the global token count;
there is one all-reduce after the last micro-batch, not overlapped with the backward pass, so that ranks may differ in
which parameters have a gradient.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from lmray.components.sharding.base import MakeOptimizer, ModelNeeds, ParallelModel, Sharding

if TYPE_CHECKING:
    import torch


class Ddp(Sharding):
    """Distributed data parallel: every worker holds the full model."""

    def resolve(self, *, workers: int, need: ModelNeeds | None = None) -> tuple[Sharding, str]:
        return self, "set by the job"

    def parallelize(
        self, model: torch.nn.Module, make_optimizer: MakeOptimizer, device: str, *, dtype: str = "float32"
    ) -> ParallelModel:
        from lmray.components.sharding._ddp_model import DdpModel
        from lmray.components.sharding._ranks import broadcast_weights, ensure_process_group

        ensure_process_group()
        model.to(device)
        broadcast_weights(model)  # only gradients are exchanged later, so the replicas must start out identical
        return DdpModel(model, make_optimizer(model))
