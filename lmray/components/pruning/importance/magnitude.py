"""Magnitude importance: the squared norm of a unit's weights. Needs no data.

Han et al., "Learning both Weights and Connections for Efficient Neural Networks", arXiv 1506.02626; summed over coupled
weights as in Ma et al., "LLM-Pruner", arXiv 2305.11627, section 3.2.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from lmray.components.pruning.importance.base import (
    CalibrationRows,
    Scores,
    gather_base_weight,
    normalize_per_layer,
    unit_scores,
)
from lmray.components.pruning.structure import PrunableStructure

if TYPE_CHECKING:
    import torch


def magnitude(model: torch.nn.Module, structure: PrunableStructure, rows: CalibrationRows = ()) -> Scores:
    """Scores of all units of `model`, normalized per layer and kind."""
    scores = unit_scores(model, structure, lambda linear, part: gather_base_weight(linear) ** 2)
    return normalize_per_layer(scores, structure)
