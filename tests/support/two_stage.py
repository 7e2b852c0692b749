"""The naive twin of `method: prune`: one-shot pruning of a model in memory, without recovery."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from lmray.pruning.depth import block_influence, drop_layers, layers_to_keep
from lmray.pruning.gates import kept_units
from lmray.pruning.importance.base import CalibrationRows, Scores
from lmray.pruning.importance.magnitude import magnitude
from lmray.pruning.importance.taylor import taylor
from lmray.pruning.importance.wanda_sp import wanda_sp
from lmray.pruning.masks import project
from lmray.pruning.shrink import build_pruned_model, group_counts
from lmray.pruning.structure import PrunableStructure, find_structure

IMPORTANCE: Mapping[str, Callable[[Any, PrunableStructure, CalibrationRows], Scores]] = {
    "magnitude": magnitude,
    "wanda_sp": wanda_sp,
    "taylor": taylor,
}
DEPTH = "depth"
CRITERIA = (*IMPORTANCE, DEPTH)


def prune_model(model: Any, criterion: str, rows: CalibrationRows, *, remaining: float, multiple_of: int = 64) -> Any:
    """Prunes `model` by `criterion` (one of CRITERIA) to at most `remaining` of its prunable weights, using calibration
    `rows`. All layers get the same width, with MLPs a multiple of `multiple_of`; `depth` drops layers instead.

    Raises ConfigError for an unsupported architecture or too small a budget.
    """
    if criterion == DEPTH:
        return drop_layers(model, layers_to_keep(block_influence(model, rows), remaining))
    structure = find_structure(model, block=1)
    scores = IMPORTANCE[criterion](model, structure, rows)
    masks = project(
        scores,
        structure.sizes,
        remaining,
        shape="uniform",
        multiple_of=multiple_of,
        group_counts=group_counts(model, structure, "uniform"),
        importance=lambda score: score,
    )
    return build_pruned_model(model, structure, kept_units(masks), "uniform")
