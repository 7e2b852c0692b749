"""One-shot pruning during a run: the final masks come from importance scores, before the first optimizer step."""

from __future__ import annotations

import math
from typing import Literal

from lmray.components.pruning.calibration import Calibration, GradientFn, calibrate
from lmray.components.pruning.depth import most_influential
from lmray.components.pruning.gates import MaskGates
from lmray.components.pruning.importance.magnitude import magnitude
from lmray.components.pruning.importance.taylor import compute_taylor_scores
from lmray.components.pruning.importance.wanda_sp import compute_scores
from lmray.components.pruning.masks import Masks, PruningBudget, make_full_masks
from lmray.components.pruning.search import MaskDecision, MaskScheduler, SearchCollectives
from lmray.components.pruning.structure import UNIT_KINDS

Criterion = Literal["wanda_sp", "taylor", "magnitude", "depth"]


class OneShot(MaskScheduler):
    """Drops the layers of least block influence down to `budget.layers`, then the units of least importance. It
    has no state to resume: every checkpoint is written after its decision."""

    def __init__(self, budget: PruningBudget, criterion: Criterion, ranks: SearchCollectives, *, calibration_rows: int):
        self.budget = budget
        self.criterion = criterion
        self.ranks = ranks
        self.calibration_rows = calibration_rows
        self.calibration: Calibration | None = None

    def calibrate(self, gates: MaskGates, gradients_of: GradientFn) -> None:
        self.calibration = calibrate(
            gates,
            gradients_of,
            self.ranks.all_reduce_tensor,
            with_influence=self.budget.layer_fraction < 1,
            with_saliency=self.criterion == "taylor",
        )

    def decide(self, step: int, gates: MaskGates, gradients_of: GradientFn) -> MaskDecision:
        scores = self._compute_scores(gates)
        budget = self.budget
        if budget.layers is not None and budget.layer_fraction < 1:
            assert self.calibration is not None
            retained = most_influential(self.calibration.influence_L.tolist(), budget.layers)
            dropped = sorted(set(range(budget.sizes.layers)) - set(retained))
            for kind in UNIT_KINDS:
                scores[kind][dropped] = -math.inf
        return MaskDecision(scores, budget.project(scores, importance=lambda score: score), is_final=True)

    def _compute_scores(self, gates: MaskGates) -> Masks:
        if self.criterion == "depth":  # all units of the retained layers fit the budget
            return make_full_masks(self.budget.sizes)
        if self.criterion == "magnitude":
            return magnitude(gates.model, gates.structure)
        assert self.calibration is not None
        if self.criterion == "taylor":
            return compute_taylor_scores(gates.structure, self.calibration.columns)
        return compute_scores(gates.model, gates.structure, self.calibration.columns)
