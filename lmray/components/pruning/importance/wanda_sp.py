"""Wanda-sp importance: a unit's contribution to the residual stream, as weight magnitude times input activation norm.

Sun et al., "A Simple and Effective Pruning Approach for Large Language Models" (Wanda), arXiv 2306.11695, equation 1;
for whole structures as in An et al. (FLAP), arXiv 2312.11983, where it is called Wanda-sp: only the columns of `o_proj`
and `down_proj` are scored. Shapes: L decoder layers, I inputs of a linear layer.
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
    gather_base_weight,
    hook_output_projections,
    normalize_per_layer,
    unit_scores,
)
from lmray.components.pruning.structure import UNIT_KINDS, LinearSlice, PrunableStructure, UnitKind, get_linear

SquaredInputs = ColumnSums
"""The squared inputs of the output projections, summed over tokens."""


@contextmanager
def accumulate_inputs(
    model: torch.nn.Module,
    structure: PrunableStructure,
    squares: SquaredInputs,
    token_mask: Callable[[], torch.Tensor | None] | None = None,
) -> Iterator[None]:
    """Adds the squared input activations to `squares` during forward passes. `token_mask` returns the tokens to count,
    [B, T] bool, or None to skip the pass, as for recomputation under gradient checkpointing."""

    def make_hook(kind: UnitKind, index: int) -> Callable[..., None]:
        def hook(module: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
            inputs_BTI = inputs[0].detach()
            mask_BT = token_mask() if token_mask else torch.ones(inputs_BTI.shape[:2], dtype=torch.bool)
            if mask_BT is not None:
                inputs_NI = torch.where(mask_BT.to(inputs_BTI.device)[..., None], inputs_BTI, 0).flatten(0, 1)
                add(kind, index, torch.linalg.vector_norm(inputs_NI, dim=0, dtype=torch.float64).square())

        return hook

    with accumulate_on_device(squares) as add, hook_output_projections(model, structure, make_hook):
        yield


@torch.no_grad()
def compute_scores(model: torch.nn.Module, structure: PrunableStructure, squares: SquaredInputs) -> Scores:
    """Scores of all units of `model` from accumulated activations; an adapter's weights are ignored."""
    norms = {
        get_linear(layer, find_output_part(structure, kind).linear): squares[kind][index].sqrt()
        for index, layer in enumerate(structure.layers(model))
        for kind in UNIT_KINDS
    }

    def importance(linear: torch.nn.Module, part: LinearSlice) -> torch.Tensor | None:
        if linear not in norms:
            return None
        weight = gather_base_weight(linear)
        return weight.abs() * norms[linear].to(weight.device)

    return normalize_per_layer(unit_scores(model, structure, importance), structure)
