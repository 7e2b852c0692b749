"""Automatic choice of the sharding strategy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.components.sharding.base import MakeOptimizer, ModelNeeds, ParallelModel, Sharding
from lmray.components.sharding.ddp import Ddp
from lmray.components.sharding.fsdp2 import Fsdp2
from lmray.components.sharding.single import Single

if TYPE_CHECKING:
    import torch


class Auto(Sharding):
    """Chooses a strategy when the job is planned. The plan names it and gives the reason."""

    context_parallel: Annotated[int, Field(ge=1)] = 1
    """Workers that share each sequence, for sequences too long for one (Ulysses). It must divide the workers and the
    model's key-value heads. Such a group counts as one worker in the global batch size."""

    def resolve(self, *, workers: int, need: ModelNeeds | None = None) -> tuple[Sharding, str]:
        if self.context_parallel > 1:
            why = f"{self.context_parallel} workers share each sequence"
        elif workers == 1:
            return Single(), "one worker"
        elif need is None or not need.adapter_only:
            why = "the trained weights and their optimizer state are large"
        elif not need.fits:
            why = "the model does not fit one worker"
        else:
            return Ddp(), "only an adapter is trained, and the model fits each worker"
        size = need.node_size if need else None
        chosen, _ = Fsdp2(context_parallel=self.context_parallel, dp_shard_size=size).resolve(workers=workers)
        if size is None:
            return chosen, f"{why}; sharded over {workers} workers"
        return (
            chosen,
            f"{why}; it fits a node, so it is sharded over a node's {size} workers, and replicated across nodes",
        )

    def parallelize(
        self, model: torch.nn.Module, make_optimizer: MakeOptimizer, device: str, *, dtype: str = "float32"
    ) -> ParallelModel:
        raise AssertionError("`auto` is resolved in the plan before a model is parallelized")
