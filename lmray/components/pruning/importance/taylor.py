"""Taylor importance: the first-order estimate of the change in loss when a unit is removed.

For an input x of `o_proj` or `down_proj`, that is |sum over tokens of x dL/dx|, which equals |sum of w dL/dw| over its
column of weights (Ma et al., "LLM-Pruner", arXiv 2305.11627). The absolute value is taken per sequence (Michel et al.,
"Are Sixteen Heads Really Better than One?", arXiv 1905.10650), and no weight needs a gradient. All scores are of one
loss, so they compare across layers and kinds. Shapes: B sequences, T tokens, I inputs, L layers, U units.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from lmray.components.pruning.importance.base import (
    ColumnSums,
    Scores,
    accumulate_on_device,
    find_output_part,
    hook_output_projections,
)
from lmray.components.pruning.structure import UNIT_KINDS, PrunableStructure, UnitKind


@contextmanager
def accumulate_saliency(model: torch.nn.Module, structure: PrunableStructure, saliency: ColumnSums) -> Iterator[None]:
    """Adds each sequence's |sum of x dL/dx| to `saliency` in backward passes. Padding has no gradient, and adds 0."""

    def make_hook(kind: UnitKind, index: int) -> Callable[..., None]:
        def hook(module: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
            x_BTI = inputs[0].detach()

            def add_saliency(gradient_BTI: torch.Tensor) -> None:
                products_BTI = x_BTI * gradient_BTI.to(torch.promote_types(gradient_BTI.dtype, torch.float32))
                add(kind, index, products_BTI.sum(1).abs().sum(0))

            inputs[0].register_hook(add_saliency)

        return hook

    with accumulate_on_device(saliency) as add, hook_output_projections(model, structure, make_hook):
        yield


def compute_taylor_scores(structure: PrunableStructure, saliency: ColumnSums) -> Scores:
    """Scores of all units from the accumulated `saliency`."""
    sizes = structure.sizes
    scores = {}
    for kind in UNIT_KINDS:
        sums_LU = torch.zeros(sizes.layers, sizes.units(kind), dtype=torch.float64)
        sums_LU.index_add_(1, sizes.unit_of(find_output_part(structure, kind)), saliency[kind])
        scores[kind] = sums_LU / torch.tensor(sizes.costs(kind))
    return scores
