"""No sharding: one worker holds the full model."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lmray.components.sharding.base import MakeOptimizer, ModelNeeds, ParallelModel, Sharding
from lmray.errors import CapacityError

if TYPE_CHECKING:
    import torch


class Single(Sharding):
    """The full model on a single worker."""

    def resolve(self, *, workers: int, need: ModelNeeds | None = None) -> tuple[Sharding, str]:
        if workers != 1:
            problem = f"`single` runs on one worker, the job asks for {workers}"
            hint = "`sharding: auto` chooses the strategy that fits the workers"
            raise CapacityError("sharding", problem, allowed="resources.workers: 1", hint=hint)
        return self, "one worker"

    def parallelize(
        self, model: torch.nn.Module, make_optimizer: MakeOptimizer, device: str, *, dtype: str = "float32"
    ) -> ParallelModel:
        from lmray.components.sharding._whole import BaseParallelModel

        model.to(device)
        return BaseParallelModel(model, make_optimizer(model))
