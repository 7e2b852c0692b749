"""Aggregation of per-weight importance into unit scores that are comparable across layers and kinds.

A score is importance per weight, because that is what `lmray.components.pruning.masks.project` ranks by. Shapes: L
decoder layers, U units of a kind in a layer, B sequences, T tokens, O outputs and I inputs of a linear layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.utils.hooks import RemovableHandle

from lmray.components.pruning.structure import UNIT_KINDS, LinearSlice, PrunableStructure, UnitKind, get_linear

CalibrationRows = Sequence[tuple[torch.Tensor, torch.Tensor]]
"""Calibration batches of training data: token ids and labels (-100 if not in the loss), [B, T] each, unpadded."""
Scores = dict[UnitKind, torch.Tensor]
"""[L, U] per kind, float64: the mean importance of a unit's weights, 0 or more."""
ColumnSums = dict[UnitKind, torch.Tensor]
"""[L, I] per kind, float64 on the CPU: a statistic of each input of the output projections."""


@contextmanager
def temporary_hooks(handles: Iterable[RemovableHandle]) -> Iterator[None]:
    """Removes the hooks on exit."""
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


def find_output_part(structure: PrunableStructure, kind: UnitKind) -> LinearSlice:
    """The output projection through which units of `kind` write to the residual stream."""
    (part,) = (part for part in structure.layout[kind].parts if part.side == "columns")
    return part


def zero_inputs(structure: PrunableStructure) -> ColumnSums:
    """An empty accumulator of a statistic of the output projections' inputs."""
    sizes = structure.sizes
    widths = {kind: len(sizes.unit_of(find_output_part(structure, kind))) for kind in UNIT_KINDS}
    return {kind: torch.zeros(sizes.layers, widths[kind], dtype=torch.float64) for kind in UNIT_KINDS}


@contextmanager
def accumulate_on_device(sums: ColumnSums) -> Iterator[Callable[[UnitKind, int, torch.Tensor], None]]:
    """Yields a function that adds a layer's values to `sums`. They stay on their device until the block ends."""
    pending: ColumnSums = {}

    def add(kind: UnitKind, index: int, values_I: torch.Tensor) -> None:
        if kind not in pending:
            pending[kind] = torch.zeros_like(sums[kind], device=values_I.device)
        pending[kind][index].add_(values_I)

    yield add
    for kind, values_LI in pending.items():
        sums[kind] += values_LI.cpu()


def hook_output_projections(
    model: torch.nn.Module, structure: PrunableStructure, make_hook: Callable[[UnitKind, int], Callable[..., None]]
) -> AbstractContextManager[None]:
    """Gives each output projection the forward pre-hook `make_hook(kind, layer index)`, until the context exits."""
    handles = [
        get_linear(layer, find_output_part(structure, kind).linear).register_forward_pre_hook(make_hook(kind, index))
        for index, layer in enumerate(structure.layers(model))
        for kind in UNIT_KINDS
    ]
    return temporary_hooks(handles)


def gather_base_weight(linear: Any) -> torch.Tensor:
    """The weight of `linear` without its adapter's, in float64. Collective if it is sharded."""
    weight = getattr(linear, "base_layer", linear).weight.detach()
    return (weight.full_tensor() if isinstance(weight, DTensor) else weight).double()


def unit_scores(
    model: torch.nn.Module,
    structure: PrunableStructure,
    importance: Callable[[torch.nn.Module, LinearSlice], torch.Tensor | None],
) -> Scores:
    """Scores of all units, from the per-weight `importance` [O, I] of each part's linear layer (None: ignored)."""
    scores = {}
    for kind in UNIT_KINDS:
        costs_U = torch.tensor(structure.sizes.costs(kind), dtype=torch.float64)
        rows = []
        for layer in structure.layers(model):
            sums_U = torch.zeros_like(costs_U)
            for part in structure.layout[kind].parts:
                importance_OI = importance(get_linear(layer, part.linear), part)
                if importance_OI is not None:
                    sums = importance_OI.detach().double().sum(1 if part.side == "rows" else 0).cpu()
                    sums_U.index_add_(0, structure.sizes.unit_of(part), sums)
            rows.append(sums_U / costs_U)
        scores[kind] = torch.stack(rows)
    return scores


def normalize_per_layer(scores: Scores, structure: PrunableStructure) -> Scores:
    """Normalizes `scores` to a mean of 1 per weight in each layer and kind, for criteria that are local to a layer."""
    normalized = {}
    for kind, scores_LU in scores.items():
        costs_U = torch.tensor(structure.sizes.costs(kind), dtype=torch.float64)
        means_L1 = (scores_LU * costs_U).sum(1, keepdim=True) / costs_U.sum()
        normalized[kind] = scores_LU / means_L1.clamp(min=1e-30)
    return normalized
