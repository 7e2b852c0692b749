"""Two-stage structured pruning: prunes once by importance on training rows, then recovers by fine-tuning.

Ma et al., "LLM-Pruner", arXiv 2305.11627. `lmray.components.pruning.importance` and `lmray.components.pruning.depth`
have the criteria and their papers. Runs on every rank. Differs from the paper in: calibration and recovery use the
task's data; whole key-value groups are removed; the pruned layers are reconstructed before the recovery
(`lmray.components.pruning.reconstruction`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from lmray.components.methods._pruning import DEFAULT_CALIBRATION_ROWS, PruningMethod
from lmray.components.methods.base import Collectives

if TYPE_CHECKING:
    from lmray.components.pruning.masks import PruningBudget
    from lmray.components.pruning.search import MaskScheduler


class Prune(PruningMethod):
    """One-shot structured pruning, then recovery fine-tuning. The result is a smaller full model."""

    GRADUAL_HINT: ClassVar[str] = "prune in two runs, the second with the first's artifact as `model.source`"

    criterion: Literal["wanda_sp", "taylor", "magnitude", "depth"] = "wanda_sp"
    """What to remove. `wanda_sp`: the heads and MLP channels with the least weight magnitude times activation norm.
    `taylor`: those with the least first-order effect on the loss. `magnitude`: those with the smallest weights, a
    baseline. `depth`: whole layers, those that change the hidden state least."""
    calibration_rows: Annotated[int, Field(ge=1)] = DEFAULT_CALIBRATION_ROWS
    """Training sequences on which importance is measured and layers are reconstructed, at most all. They are trained on
    as well. If it is left out, a new run counts tokens instead: four for each MLP channel, and at least 4,096."""

    @model_validator(mode="after")
    def _check_depth(self):
        if self.criterion == "depth" and self.layers is not None:
            raise ValueError("`criterion: depth` derives the layers from `remaining`; hint: `layers: null`")
        return self

    @property
    def _is_calibrated(self) -> bool:
        return self.criterion != "magnitude" or self.layers is not None

    @property
    def uses_calibration(self) -> bool:
        return self._is_calibrated or self.reconstructs

    @property
    def prunes_heads(self) -> bool:
        return super().prunes_heads and self.criterion != "depth"

    def count_layers(self, total: int) -> int | None:
        from lmray.components.pruning.depth import count_retained_layers

        return count_retained_layers(total, self.remaining) if self.criterion == "depth" else self.layers

    def warnings(self) -> tuple[str, ...]:
        unused = ["shape", "multiple_of"] if self.criterion == "depth" else []
        if not self.uses_calibration:
            unused.append("calibration_rows")
        changed = [name for name in unused if getattr(self, name) != type(self).model_fields[name].default]
        return *super().warnings(), *(f"method.{name}: `criterion: {self.criterion}` ignores it" for name in changed)

    def describe_schedule(self, steps: int) -> str:
        rows = f" on up to {self.calibration_rows} training sequences" if self._is_calibrated else ""
        return f"pruned by `{self.criterion}`{rows}"

    def make_decider(self, budget: PruningBudget, ranks: Collectives, *, steps: int, seed: int) -> MaskScheduler:
        from lmray.components.pruning.one_shot import OneShot

        rows = self.calibration_rows if self._is_calibrated else 0
        return OneShot(budget, self.criterion, ranks, calibration_rows=rows)
