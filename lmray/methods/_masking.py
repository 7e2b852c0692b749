"""The `MethodCallback` of pruning methods: the model's masks, the search phase, and the final removal of masked units.

During the mask search a masked unit can still learn and come back; a proximal step shrinks its LoRA slices toward zero.
Once the masks are frozen they meet the budget as exactly as the shape allows, the slices of removed units are and stay
zero, and fine-tuning continues. Runs on every rank.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar

import torch

from lmray.data.batching.batch import Batch
from lmray.methods._distill import distilled
from lmray.methods.base import Companion, Gradients, Objective, Policy, Ranks
from lmray.models.merge_in_memory import fold
from lmray.models.precision import round_weights
from lmray.pruning.gates import Gates, kept_units, shrink_removed
from lmray.pruning.masks import Budget, Masks, budget_loss, remaining
from lmray.pruning.record import Counts, KeptUnits, record_of
from lmray.pruning.search import Decider
from lmray.pruning.shrink import num_parameters, shrunk
from lmray.pruning.structure import KINDS, Structure
from lmray.storage.files import sha256_json

RECORDED = {
    "remaining": "prune.remaining",
    "budget_loss": "prune.budget_loss",
    "removed_norm": "prune.removed_norm",
}
"""Step metrics that the mask log repeats: the remaining fraction, and the paper's R and G."""


class Masking(Companion):
    """Masks on the model of `collectives`."""

    LOG: ClassVar[str] = "masks.jsonl"

    def __init__(self, ranks: Ranks, structure: Structure, budget: Budget, decider: Decider, *, distill: float):
        self.ranks, self.structure, self.budget, self.decider, self.distill = ranks, structure, budget, decider, distill
        self.gates = Gates(ranks.model, structure)
        self.search_steps = decider.search_steps
        self.settled = False
        self._metrics: dict[str, float] = {}

    def objective(self, objective: Objective) -> Objective:
        inner = distilled(self.gates, self.distill) if self.distill else objective.loss

        def loss(policy: Policy, batch: Batch) -> torch.Tensor:
            with self.gates.reading(batch.real):
                return inner(policy, batch)

        return replace(objective, loss=loss)

    def before_step(self, step: int, gradients: Gradients) -> None:
        if self.settled:
            return
        decision = self.decider.decide(step, self.gates, gradients)
        self.gates.masks = self._broadcast(decision.masks or self.budget.cut(decision.scores))
        if decision.masks is None:
            self.settled = self.gates.final = True
            shrink_removed(self.gates, float("inf"))
        penalty = budget_loss(self.gates.masks, self.budget.sizes, self.budget.remaining)
        fraction = float(remaining(self.gates.masks, self.budget.sizes))
        self._metrics = {"prune.remaining": fraction, "prune.budget_loss": float(penalty), **(decision.metrics or {})}

    def after_step(self, step: int, learning_rate: float) -> None:
        strength = float("inf") if self.settled else self.decider.proximal(step) * learning_rate
        norm = shrink_removed(self.gates, strength)  # only the optimizer's momentum can have moved a zero
        self._metrics["prune.removed_norm"] = 0.0 if self.settled else norm

    def metrics(self) -> dict[str, float]:
        return dict(self._metrics)

    def record(self) -> dict[str, Any]:
        widths = torch.tensor(self.budget.sizes.widths("channels"), dtype=torch.float32)
        metrics = {"prune.removed_norm": 0.0, **self._metrics}  # not known yet right after a resume
        return {
            **{name: round(metrics[metric], 6) for name, metric in RECORDED.items()},
            "masks": digest_of(self.gates.masks),
            "groups": self.gates.masks["groups"].sum(1).int().tolist(),
            "channels": (self.gates.masks["channels"] @ widths).int().tolist(),
            "phase": "frozen" if self.settled else "search",
        }

    def state(self) -> dict[str, torch.Tensor]:
        masks = {f"masks.{kind}": self.gates.masks[kind] for kind in KINDS}
        decider_state = (
            {} if self.settled else {f"decider.{name}": tensor for name, tensor in self.decider.state().items()}
        )
        return {**masks, **decider_state, "settled": torch.tensor(self.settled)}

    def load(self, state: Mapping[str, torch.Tensor]) -> None:
        self.gates.masks = {kind: state[f"masks.{kind}"] for kind in KINDS}
        self.settled = self.gates.final = bool(state["settled"])
        if not self.settled:
            prefix = "decider."
            decider_state = {
                name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)
            }
            self.decider.load(decider_state)
            return
        penalty = budget_loss(self.gates.masks, self.budget.sizes, self.budget.remaining)
        fraction = float(remaining(self.gates.masks, self.budget.sizes))
        self._metrics = {"prune.remaining": fraction, "prune.budget_loss": float(penalty)}

    def kept(self) -> Smaller:
        return Smaller(self.structure, self.budget, kept_units(self.gates.masks))

    def _broadcast(self, masks: Masks) -> Masks:
        """Rank 0's masks, on every rank."""
        return {kind: self.ranks.of_first(masks[kind].detach()) for kind in KINDS}


@dataclass
class Smaller:
    """The `ModelFinalizer` of pruning: merges the adapter and removes the masked units."""

    structure: Structure
    budget: Budget
    units: KeptUnits
    num_whole: int = 0
    """Parameter count before pruning; set by `finalize`."""

    def model(self, adapted: Any, dtype: torch.dtype) -> Any:
        """Merges and prunes in float32, then rounds once."""
        compute_dtype = adapted.get_base_model().dtype
        merged = fold(adapted.float())
        self.num_whole = num_parameters(merged)
        budget = self.budget
        pruned = shrunk(merged, self.structure, self.units, budget.shape, multiple_of=budget.multiple_of)
        return round_weights(round_weights(pruned, dtype), compute_dtype)

    def record(self, folder: Path, model: Any, parent: Mapping[str, Any]) -> None:
        """Writes `pruning.json`: the remaining units, the parent model, and the requested and actual size."""
        counts = Counts(before=self.num_whole, after=num_parameters(model))
        requested, shape = self.budget.remaining, self.budget.shape
        record_of(
            self.structure.sizes, self.units, shape=shape, asked=requested, parent=parent, parameters=counts
        ).save(folder)


def digest_of(masks: Masks) -> str:
    """A digest of the remaining units, the same on every machine."""
    return sha256_json({kind: (masks[kind] > 0.5).int().tolist() for kind in KINDS})[:16]
