"""Trains an embedder with in-batch negatives: a query must be closer to its positive than to any other document.

Henderson et al., "Efficient Natural Language Response Suggestion for Smart Reply", arXiv 1705.00652, section 4.4, which
is `MultipleNegativesRankingLoss` in sentence-transformers; Kusupati et al., "Matryoshka Representation Learning", arXiv
2205.13147, equation 1. Differs from the papers in: known false negatives are masked.
Shapes: E texts of the step, Q queries, C candidates (all positives and hard negatives), D the embedding,
P pairs of a query and one of its positives.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from lmray.components.methods._pooling import PoolingMethod
from lmray.errors import ConfigError
from lmray.models.pooling.spec import PoolingTask

if TYPE_CHECKING:
    import torch

    from lmray.models.types import HFModel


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

    def check(self, model: HFModel, *, steps: int) -> None:
        if max(self.matryoshka_dims, default=0) > (width := model.config.hidden_size):
            raise ConfigError("method.matryoshka_dims", f"has {max(self.matryoshka_dims)}", allowed=f"up to {width}")

    def losses(
        self, outputs_ED: torch.Tensor, sizes: Sequence[int], extras: Mapping[str, torch.Tensor]
    ) -> torch.Tensor:
        import torch
        from torch.nn.functional import cross_entropy, normalize

        from lmray.models.ops.transfer import copy_to_device

        starts = list(accumulate(sizes, initial=0))[:-1]
        others = sorted(set(range(sum(sizes))).difference(starts))
        targets = [start - row for row, start in enumerate(starts)]
        queries_Q, candidates_C, targets_Q = (
            copy_to_device(torch.tensor(indices), outputs_ED.device) for indices in (starts, others, targets)
        )
        is_masked_QC = _find_false_negatives(extras, queries_Q, candidates_C)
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
    extras: Mapping[str, torch.Tensor], queries_Q: torch.Tensor, candidates_C: torch.Tensor
) -> torch.Tensor:
    """(Q, C) whether a candidate has the text of the query, or of any positive of its group, in this step or not."""
    import torch

    texts_E = extras["text_id"]
    groups_E = extras["group_id"]
    texts_C = texts_E[candidates_C]
    pairs_P2 = torch.stack([groups_E[candidates_C], texts_C], dim=1)
    if "positive_ids" in extras:
        pairs_P2 = torch.cat([pairs_P2, extras["positive_ids"]])

    # A table of the pairs, by group and text. Selecting those that are in the step would wait for the device.
    rows_P, rows_Q = _find_slots(pairs_P2[:, 0], groups_E[queries_Q])
    columns_P, columns_C = _find_slots(pairs_P2[:, 1], texts_C)
    width = len(texts_C) + 1
    is_positive = torch.zeros((len(queries_Q) + 1) * width, dtype=torch.bool, device=texts_C.device)
    is_positive.index_fill_(0, rows_P * width + columns_P, True)
    return is_positive.view(-1, width)[rows_Q][:, columns_C] | (texts_E[queries_Q, None] == texts_C)


def _find_slots(ids: torch.Tensor, known: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """A slot for each of `ids` and of `known`, equal for equal ids. Ids that are not known share the last slot."""
    import torch

    ordered = known.sort().values
    slots = torch.searchsorted(ordered, ids.contiguous()).clamp(max=len(known) - 1)
    return slots.masked_fill(ordered[slots] != ids, len(known)), torch.searchsorted(ordered, known)
