"""Automatic choice of the sharding strategy."""

from __future__ import annotations

import torch

from lmray.sharding.base import MakeOptimizer, ModelNeeds, ParallelModel, Sharding
from lmray.sharding.ddp import Ddp
from lmray.sharding.fsdp2 import Fsdp2
from lmray.sharding.single import Single


class Auto(Sharding):
    """Chooses a strategy when the job is planned. The plan names it and gives the reason."""

    def resolve(self, *, workers: int, need: ModelNeeds | None = None) -> tuple[Sharding, str]:
        if workers == 1:
            return Single(), "one worker"
        if need is None or not need.adapter_only:
            return Fsdp2(), f"the trained weights and their optimizer state are sharded over {workers} workers"
        if not need.fits:
            return Fsdp2(), "the model does not fit one worker"
        return Ddp(), "only an adapter is trained, and the model fits each worker"

    def parallelize(
        self, model: torch.nn.Module, make_optimizer: MakeOptimizer, device: str, *, dtype: str = "float32"
    ) -> ParallelModel:
        raise AssertionError("`auto` is resolved in the plan before a model is parallelized")
