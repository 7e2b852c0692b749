"""Calibration during a run: statistics of the unpruned model's activations, summed over all ranks' rows.

Shapes: L decoder layers, I inputs of an output projection.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

import torch

from lmray.components.pruning.depth import accumulate_influence, zero_influence
from lmray.components.pruning.gates import MaskGates
from lmray.components.pruning.importance.base import ColumnSums, zero_inputs
from lmray.components.pruning.importance.taylor import accumulate_saliency
from lmray.components.pruning.importance.wanda_sp import accumulate_inputs
from lmray.components.pruning.masks import make_full_masks
from lmray.components.pruning.structure import UNIT_KINDS
from lmray.errors import DivergenceError

GradientFn = Callable[[Sequence[torch.Tensor]], tuple[float, list[torch.Tensor]]]
"""Computes a loss and its gradients with respect to the given tensors; see `lmray.components.methods.base`. Without any
tensor it runs no backward pass."""


@dataclass(frozen=True)
class Calibration:
    """The statistics of one pass over calibration rows."""

    loss: float
    columns: ColumnSums
    """Wanda-sp's squared inputs, or the Taylor saliency."""
    influence_L: torch.Tensor
    """Block influence summed over tokens; zero unless it was asked for."""


def calibrate(
    gates: MaskGates,
    gradients_of: GradientFn,
    all_reduce: Callable[[torch.Tensor], torch.Tensor],
    *,
    with_influence: bool,
    with_saliency: bool = False,
) -> Calibration:
    """Runs the rows of `gradients_of` with all units retained; backward too only `with_saliency`. Collective. Raises
    DivergenceError, on all ranks, if the loss or a statistic is not finite."""
    model = gates.model
    structure = gates.structure

    def token_mask() -> torch.Tensor | None:
        return gates.token_mask_BT

    columns = zero_inputs(structure)
    influence_L = zero_influence(model)
    masks = make_full_masks(structure.sizes)
    leaves = [masks[kind].requires_grad_() for kind in UNIT_KINDS] if with_saliency else []
    with gates.calibrating(), gates.with_masks(masks), ExitStack() as hooks:
        if with_saliency:
            hooks.enter_context(accumulate_saliency(model, structure, columns))
        else:
            hooks.enter_context(accumulate_inputs(model, structure, columns, token_mask))
        if with_influence:
            hooks.enter_context(accumulate_influence(model, influence_L, token_mask))
        loss, _ = gradients_of(leaves)
    found = Calibration(loss, {kind: all_reduce(columns[kind]) for kind in UNIT_KINDS}, all_reduce(influence_L))
    if not math.isfinite(loss) or not all(bool(sums_LI.isfinite().all()) for sums_LI in found.columns.values()):
        problem = f"loss is {loss}" if not math.isfinite(loss) else "statistics are not finite"
        raise DivergenceError("calibration", f"the calibration {problem}; no unit was pruned")
    return found
