"""Trains an embedder with in-batch negatives: a query must be closer to its positive than to any other document.

Henderson et al., "Efficient Natural Language Response Suggestion for Smart Reply", arXiv 1705.00652, section 4.4, which
is `MultipleNegativesRankingLoss` in sentence-transformers; Kusupati et al., "Matryoshka Representation Learning", arXiv
2205.13147, equation 1. Differs from the papers in: known false negatives are masked.
Shapes: E texts of the step, Q queries, C candidates (all positives and hard negatives), D the embedding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Annotated, Any, ClassVar

import torch
from pydantic import Field
from torch.nn.functional import cross_entropy, normalize

from lmray.errors import ConfigError
from lmray.methods._pooling import PoolingMethod
from lmray.models.pooling.spec import PoolingTask
from lmray.ops.transfer import copy_to_device


class Embed(PoolingMethod):
    """Trains an embedding model on queries with positives, or on texts with classes. Every other document of the
    optimizer step is a negative, on whichever worker and in whichever micro-batch it is."""

    pooling: ClassVar[PoolingTask | None] = "embed"
    couples_rows: ClassVar[bool] = True

    scale: Annotated[float, Field(gt=0.0)] = 20.0
    """Factor on the cosine similarities: the inverse of the temperature."""
    matryoshka_dims: tuple[Annotated[int, Field(ge=1)], ...] = ()
    """Lengths of prefixes of the embedding that are trained as well, for the `dimensions` of a request. The loss is the
    sum of theirs and of the whole embedding's."""

    def check(self, model: Any, *, steps: int) -> None:
        if max(self.matryoshka_dims, default=0) > (width := model.config.hidden_size):
            raise ConfigError("method.matryoshka_dims", f"has {max(self.matryoshka_dims)}", allowed=f"up to {width}")

    def losses(
        self, outputs_ED: torch.Tensor, sizes: Sequence[int], extras: Mapping[str, torch.Tensor]
    ) -> torch.Tensor:
        starts = list(accumulate(sizes, initial=0))[:-1]
        others = sorted(set(range(sum(sizes))).difference(starts))
        targets = [start - row for row, start in enumerate(starts)]
        queries_Q, candidates_C, targets_Q = (
            copy_to_device(torch.tensor(indices), outputs_ED.device) for indices in (starts, others, targets)
        )
        is_masked_QC = _find_false_negatives(extras["text_id"], extras["group_id"], queries_Q, candidates_C)
        is_masked_QC &= torch.arange(len(others), device=outputs_ED.device) != targets_Q[:, None]
        losses = []
        with torch.autocast(outputs_ED.device.type, enabled=False):
            for width in sorted({outputs_ED.shape[1], *self.matryoshka_dims}):
                vectors_ED = normalize(outputs_ED[:, :width], dim=1)
                scores_QC = self.scale * vectors_ED[queries_Q] @ vectors_ED[candidates_C].T
                losses.append(
                    cross_entropy(scores_QC.masked_fill(is_masked_QC, -torch.inf), targets_Q, reduction="none")
                )
        return torch.stack(losses).sum(dim=0)


def _find_false_negatives(
    texts_E: torch.Tensor, groups_E: torch.Tensor, queries_Q: torch.Tensor, candidates_C: torch.Tensor
) -> torch.Tensor:
    """(Q, C) whether a candidate has the text of the query, or of any positive of the query's group."""
    texts_C = texts_E[candidates_C]
    is_positive_QC = groups_E[queries_Q, None] == groups_E[candidates_C]
    slots_C = torch.searchsorted(texts_C.sort().values, texts_C)  # equal for equal texts
    counts_QC = torch.zeros_like(is_positive_QC, dtype=torch.float32).index_add_(1, slots_C, is_positive_QC.float())
    return (counts_QC[:, slots_C] > 0) | (texts_E[queries_Q, None] == texts_C)
