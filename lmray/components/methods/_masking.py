"""The `MethodCallback` of pruning methods: the model's masks, the search phase, and the final removal of masked units.

During the mask search a masked unit can still learn and come back; a proximal step shrinks its LoRA slices toward zero.
Once the masks are frozen they meet the budget as exactly as the shape allows, the slices of removed units are and stay
zero, and fine-tuning continues. Runs on every rank.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import torch

from lmray.components.methods._distill import make_distillation_loss
from lmray.components.methods.base import Collectives, GradientFn, MethodCallback, Objective, Policy
from lmray.components.methods.sft import sft_loss
from lmray.components.pruning.gates import MaskGates, apply_group_lasso, kept_units
from lmray.components.pruning.kernels import MaskedKernels
from lmray.components.pruning.masks import Masks, PruningBudget, budget_loss, retained_fraction
from lmray.components.pruning.record import KeptUnits, WeightCounts, make_pruning_record
from lmray.components.pruning.search import MaskScheduler
from lmray.components.pruning.shrink import build_pruned_model, num_parameters
from lmray.components.pruning.structure import UNIT_KINDS, PrunableStructure
from lmray.data.batching.batch import Batch
from lmray.models.kernels.fused import FusedKernels
from lmray.models.merge_in_memory import merge_and_round
from lmray.models.precision import cast_weights
from lmray.store.storage.files import sha256_json

if TYPE_CHECKING:
    from transformers import PreTrainedModel

LOGGED_METRICS = {name: f"prune.{name}" for name in ("remaining", "budget_loss", "removed_norm")}
"""Step metrics that the mask log repeats: the remaining fraction, and the paper's R and G."""


class Masking(MethodCallback):
    """Masks on the model of `collectives`."""

    LOG_FILE: ClassVar[str] = "masks.jsonl"

    def __init__(
        self,
        collectives: Collectives,
        structure: PrunableStructure,
        budget: PruningBudget,
        decider: MaskScheduler,
        *,
        distill: float,
    ):
        self.collectives = collectives
        self.structure = structure
        self.budget = budget
        self.decider = decider
        self.distill = distill
        self.gates = MaskGates(collectives.model, structure)
        self.search_steps = decider.search_steps
        self.masks_frozen = self._uses_label_loss = False
        self._metrics: dict[str, float] = {}

    def wrap_objective(self, objective: Objective) -> Objective:
        inner = make_distillation_loss(self.gates, self.distill) if self.distill else objective.loss

        def loss(policy: Policy, batch: Batch) -> torch.Tensor:
            with self.gates.with_token_mask(batch.token_mask):
                return (sft_loss if self._uses_label_loss else inner)(policy, batch)

        return replace(objective, loss=loss)

    def calibrate(self, gradients: GradientFn) -> None:
        """Calibrates the decider before the first step, on the label loss: no teacher runs."""
        self._uses_label_loss = True
        try:
            self.decider.calibrate(self.gates, gradients)
        finally:
            self._uses_label_loss = False

    def before_step(self, step: int, gradients: GradientFn) -> None:
        if self.masks_frozen:
            return
        decision = self.decider.decide(step, self.gates, gradients)
        self.gates.masks = self._broadcast(decision.masks or self.budget.project(decision.scores))
        if decision.is_final or decision.masks is None:
            self.masks_frozen = self.gates.is_frozen = True
            apply_group_lasso(self.gates, float("inf"))
        self._metrics = {**self._budget_metrics(), **(decision.metrics or {})}

    def freeze(self) -> None:
        """Ends the search with its final masks."""
        self.before_step(self.search_steps + 1, lambda leaves: (0.0, []))

    def after_step(self, step: int, learning_rate: float) -> None:
        strength = float("inf") if self.masks_frozen else self.decider.proximal_strength(step) * learning_rate
        norm = apply_group_lasso(self.gates, strength)  # only the optimizer's momentum can have moved a zero
        self._metrics["prune.removed_norm"] = 0.0 if self.masks_frozen else norm

    def metrics(self) -> dict[str, float]:
        return dict(self._metrics)

    def log_entry(self) -> dict[str, Any]:
        widths = torch.tensor(self.budget.sizes.widths("channels"), dtype=torch.float32)
        metrics = {"prune.removed_norm": 0.0, **self._metrics}  # not known yet right after a resume
        return {
            **{name: round(metrics[metric], 6) for name, metric in LOGGED_METRICS.items()},
            "masks": digest_masks(self.gates.masks),
            "groups": self.gates.masks["groups"].sum(1).int().tolist(),
            "channels": (self.gates.masks["channels"] @ widths).int().tolist(),
            "phase": "frozen" if self.masks_frozen else "search",
        }

    def state_dict(self) -> dict[str, torch.Tensor]:
        masks = {f"masks.{kind}": self.gates.masks[kind] for kind in UNIT_KINDS}
        decider = {} if self.masks_frozen else self.decider.state_dict()
        decider = {f"decider.{name}": tensor for name, tensor in decider.items()}
        return {**masks, **decider, "settled": torch.tensor(self.masks_frozen)}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        self.gates.masks = {kind: state[f"masks.{kind}"] for kind in UNIT_KINDS}
        self.masks_frozen = self.gates.is_frozen = bool(state["settled"])
        if self.masks_frozen:
            self._metrics = self._budget_metrics()
        else:
            names = [name for name in state if name.startswith("decider.")]
            self.decider.load_state_dict({name.removeprefix("decider."): state[name] for name in names})

    def _budget_metrics(self) -> dict[str, float]:
        penalty = budget_loss(self.gates.masks, self.budget.sizes, self.budget.remaining)
        fraction = retained_fraction(self.gates.masks, self.budget.sizes)
        return {"prune.remaining": float(fraction), "prune.budget_loss": float(penalty)}

    def finalizer(self) -> PruningFinalizer:
        return PruningFinalizer(self.structure, self.budget, kept_units(self.gates.masks))

    def _broadcast(self, masks: Masks) -> Masks:
        """Rank 0's masks, on every rank."""
        return {kind: self.collectives.broadcast(masks[kind].detach()) for kind in UNIT_KINDS}


@dataclass
class PruningFinalizer:
    """The final masks, by which a run slices its files. A plug-in with its own callback calls `finalize` instead."""

    structure: PrunableStructure
    budget: PruningBudget
    units: KeptUnits
    num_parameters_before: int = 0
    """Parameter count before pruning; set by `finalize`."""

    def finalize(self, adapted: Any, dtype: torch.dtype) -> PreTrainedModel:
        """The pruned model on the CPU, rounded once to `dtype`."""
        compute_dtype = adapted.get_base_model().dtype
        merged = merge_and_round(adapted, dtype)
        self.num_parameters_before = num_parameters(merged)
        budget = self.budget
        pruned = build_pruned_model(merged, self.structure, self.units, budget.shape, multiple_of=budget.multiple_of)
        return cast_weights(pruned, compute_dtype)

    def write_metadata(self, folder: Path, model: PreTrainedModel, parent: Mapping[str, Any]) -> None:
        """Writes `pruning.json`: the remaining units, the parent model, and the requested and actual size."""
        counts = WeightCounts(before=self.num_parameters_before, after=num_parameters(model))
        requested = self.budget.remaining
        shape = self.budget.shape
        make_pruning_record(
            self.structure.sizes, self.units, shape=shape, asked=requested, parent=parent, parameters=counts
        ).save(folder)


def make_fused_kernels(model: torch.nn.Module, callback: MethodCallback | None) -> FusedKernels:
    """The fused kernels for `model`, which apply the masks of `callback` if it has any."""
    return MaskedKernels(callback.gates) if isinstance(callback, Masking) else FusedKernels(model)


def digest_masks(masks: Masks) -> str:
    """A digest of the remaining units, the same on every machine."""
    return sha256_json({kind: (masks[kind] > 0.5).int().tolist() for kind in UNIT_KINDS})[:16]
