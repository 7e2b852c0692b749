"""Base of the methods that train an embedder or a reranker. Shapes: E texts or pairs, D the width of an output."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar

from lmray.components.methods._finalizer import MergingFinalizer
from lmray.components.methods.base import Method, ModelFinalizer, Objective, Policy

if TYPE_CHECKING:
    import torch

    from lmray.data.batching.batch import Batch


class PoolingMethod(Method):
    """Base of `embed` and `rerank`. The result is a full model, in the layout of sentence-transformers."""

    is_generative: ClassVar[bool] = False
    couples_rows: ClassVar[bool] = False
    """Whether a row's loss depends on the other rows of its step."""

    @abstractmethod
    def losses(
        self, outputs_ED: torch.Tensor, sizes: Sequence[int], extras: Mapping[str, torch.Tensor]
    ) -> torch.Tensor:
        """The loss of each counted item. `sizes`: the texts of each row. `extras`: see `PoolingDataset`."""
        raise NotImplementedError

    def objective(self) -> Objective:
        return Objective(self.name, self._loss, self._count, step_losses=self.losses if self.couples_rows else None)

    def finalizer(self) -> ModelFinalizer:
        return MergingFinalizer()

    def _count(self, batch: Batch) -> int:
        return len(batch.lengths) if self.couples_rows else sum(map(len, batch.lengths))

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        return self.losses(policy.pool(batch), [len(row) for row in batch.lengths], batch.extras).sum()
