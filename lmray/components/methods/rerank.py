"""Trains a reranker, a cross-encoder, to predict how relevant a document is to a query.

Nogueira and Cho, "Passage Re-ranking with BERT", arXiv 1901.04085, equation 1, which is `BinaryCrossEntropyLoss` in
sentence-transformers. Differs from the paper in: a label may lie between 0 and 1. Shapes: E pairs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar

from lmray.components.methods._pooling import PoolingMethod
from lmray.models.pooling.spec import PoolingTask

if TYPE_CHECKING:
    import torch


class Rerank(PoolingMethod):
    """Trains a reranking model on labeled pairs of query and document. A positive counts as 1, a hard negative as 0."""

    pooling: ClassVar[PoolingTask | None] = "rerank"

    def losses(
        self, outputs_ED: torch.Tensor, sizes: Sequence[int], extras: Mapping[str, torch.Tensor]
    ) -> torch.Tensor:
        from torch.nn.functional import binary_cross_entropy_with_logits

        return binary_cross_entropy_with_logits(outputs_ED[:, 0], extras["label"], reduction="none")
