"""Mask schedules: a `MaskScheduler` chooses the masks before each optimizer step, until it freezes them.

`MaskSearch` trains the pruning-decision generator alongside the weights (Lu et al., "All-in-One Tuning and Structural
Pruning for Domain-Specific LLMs", arXiv 2412.14426). In each step it samples soft masks, computes the loss on search
data that the weights are not trained on, and updates the generator. It runs on every rank, with rank 0's scores.

Shapes: L layers, U units. Masks are [L, U] per kind.
Differs from the paper in: the budget is met in every step by a score threshold, instead of a penalty that a short
search would not satisfy in time; it falls gradually to the target, or with a warm start is there from the first step.
The generator is initialized from Wanda-sp scores, not randomly. Whole layers can be dropped first, by lowest block
influence. With `uniform`, every intermediate mask is uniform too. Weights are tuned under the noise-free decisions;
without noise, masks are deterministic soft gates (arXiv 2603.08065).
"""

from __future__ import annotations

import hashlib
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Protocol

import torch

from lmray.components.pruning.calibration import GradientFn, calibrate
from lmray.components.pruning.depth import most_influential
from lmray.components.pruning.gates import MaskGates
from lmray.components.pruning.generator import WIDTH, MaskGenerator, add_gumbel_noise, harden, soften
from lmray.components.pruning.importance.wanda_sp import SquaredInputs, compute_scores
from lmray.components.pruning.masks import Masks, PruningBudget, make_full_masks
from lmray.components.pruning.structure import UNIT_KINDS, UnitKind
from lmray.errors import DivergenceError
from lmray.models.ops.transfer import copy_to_device
from lmray.store.upgrade.mask_search import upgrade_search_state


class SearchCollectives(Protocol):
    """The collectives that the search needs; see `lmray.components.methods.base`."""

    def broadcast(self, tensor: torch.Tensor) -> torch.Tensor: ...

    def all_reduce_tensor(self, tensor: torch.Tensor) -> torch.Tensor: ...


RAMP_FRACTION = 1 / 3
"""Fraction of the search over which the budget falls to the target, unless it is tightened in stages."""
MAX_GRAD_NORM = 1.0
ENCODER_LR_SCALE = 0.1
"""Learning rate multiplier of the generator's encoder, which moves the scores of all units of a layer at once."""
MAX_SCORE_SHIFT = 3.0
"""Maximum change of a score during a search, in standard deviations of the initial scores."""
MIN_STEPS_FOR_SHIFT = 32
"""Shorter searches take the learning rate of one this long, and change the scores less. At their own rate, a single
update would move every score by about a standard deviation, on the sign of one batch's gradient."""
MARGIN = 3.0
"""Minimum distance of the scores above the threshold when nothing is pruned."""
CALIBRATION_FRACTION = 0.1
"""Initial fraction of the search that prunes nothing and collects Wanda-sp scores to initialize the generator."""
MIN_STAGE_RATIO = 2 / 3
"""Minimum ratio between the budgets of consecutive stages."""


@dataclass(frozen=True)
class MaskDecision:
    """The masks for one optimizer step."""

    scores: Masks
    """Unit scores; higher is more important."""
    masks: Masks | None = None
    """None freezes the masks: they are then projected from `scores`."""
    metrics: Mapping[str, float] | None = None
    is_final: bool = False
    """Freezes `masks` as they are."""


class MaskScheduler(ABC):
    """Base class of mask schedules."""

    search_steps: int = 0
    """Number of initial steps that may compute search gradients."""
    calibration_rows: int = 0
    """Number of training sequences that `calibrate` needs; with 0 it is not called."""

    def calibrate(self, gates: MaskGates, gradients_of: GradientFn) -> None:
        """Called before the first decision. `gradients_of` runs the calibration rows."""
        raise NotImplementedError

    @abstractmethod
    def decide(self, step: int, gates: MaskGates, gradients_of: GradientFn) -> MaskDecision:
        """Called before optimizer step `step` (1, 2, ...) until a decision freezes the masks."""
        raise NotImplementedError

    def proximal_strength(self, step: int) -> float:
        """Group lasso strength after `step`, as a multiple of the learning rate."""
        return 0.0

    def state_dict(self) -> dict[str, torch.Tensor]:
        """The state needed to resume before the masks are frozen."""
        return {}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        assert not state


@dataclass(frozen=True)
class SearchArgs:
    """Hyperparameters of the mask search."""

    steps: int
    learning_rate: float | None
    """None uses `default_learning_rate`."""
    noisy: bool
    proximal: float
    stages: int
    seed: int
    warm_start_rows: int = 0
    """Calibration rows of a warm start, which begins at the target. 0: the first steps calibrate instead."""


class MaskSearch(MaskScheduler):
    """Learns the masks with a generator network."""

    def __init__(self, budget: PruningBudget, args: SearchArgs, ranks: SearchCollectives):
        self.budget = budget
        self.args = args
        self.ranks = ranks
        self.search_steps = args.steps
        self.calibration_rows = args.warm_start_rows
        self.generator = MaskGenerator(budget.sizes, seed=args.seed)
        self.calibration_steps = 0 if args.warm_start_rows else math.ceil(CALIBRATION_FRACTION * args.steps)
        self.update_steps = args.steps - self.calibration_steps
        """Steps that update the generator; 0 for a one-step search."""
        self.learning_rate = args.learning_rate or default_learning_rate(self.update_steps)
        rest = [tensor for name, tensor in self.generator.named_parameters() if not name.startswith("heads.")]
        heads = self.generator.heads.parameters()
        groups = [{"params": heads, "share": 1.0}, {"params": rest, "share": ENCODER_LR_SCALE}]
        self.optimizer = torch.optim.AdamW(groups, lr=self.learning_rate)
        self.inputs: SquaredInputs = {}
        """Wanda-sp activation statistics of the search data so far; emptied once the generator is initialized."""
        self.influence = torch.zeros(budget.sizes.layers, dtype=torch.float64)
        """[L]: accumulated block influence, if layers are to be dropped."""
        self.dropped = torch.zeros(budget.sizes.layers, dtype=torch.bool)
        """[L]: layers that are dropped entirely."""

    def decide(self, step: int, gates: MaskGates, gradients_of: GradientFn) -> MaskDecision:
        if step <= self.calibration_steps:
            masks = make_full_masks(self.budget.sizes)
            return MaskDecision(masks, masks, {"prune.search_loss": self._add_calibration(gates, gradients_of)})
        if step == self.calibration_steps + 1:
            self.generator.init_scores(standardize(compute_scores(gates.model, gates.structure, self.inputs)))
            self.inputs = {}
        if (num_layers := self._num_layers(step)) != int((~self.dropped).sum()):
            self.dropped = self.ranks.broadcast(self._least_influential(num_layers))
        if step > self.args.steps:
            return MaskDecision(self._final_scores())
        target = self._target(step)
        soft = soften(add_gumbel_noise(self._thresholded_scores(target), self._noise(step)))
        loss, grads = self._mask_gradients(step, soft, gates, gradients_of)
        self._update_generator(step, torch.stack([(soft[kind] * grads[kind]).sum() for kind in UNIT_KINDS]).sum())
        with torch.no_grad():
            scores = self._thresholded_scores(target)
        return MaskDecision(scores, harden(soften(scores)), {"prune.search_loss": loss})

    def calibrate(self, gates: MaskGates, gradients_of: GradientFn) -> None:
        self._add_calibration(gates, gradients_of)

    def _add_calibration(self, gates: MaskGates, gradients_of: GradientFn) -> float:
        """Adds the statistics of the rows of `gradients_of`, and returns their loss."""
        drops_layers = self.budget.layer_fraction < 1
        found = calibrate(gates, gradients_of, self.ranks.all_reduce_tensor, with_influence=drops_layers)
        self.influence = self.influence + found.influence_L
        self.inputs = {kind: self.inputs.get(kind, 0) + found.columns[kind] for kind in UNIT_KINDS}
        return found.loss

    def _mask_gradients(
        self, step: int, masks: Masks, gates: MaskGates, gradients_of: GradientFn
    ) -> tuple[float, dict[UnitKind, torch.Tensor]]:
        """The search loss under `masks`, and its gradients with respect to them."""
        leaves: Masks = {
            kind: copy_to_device(masks[kind].detach(), gates.device).requires_grad_() for kind in UNIT_KINDS
        }
        with gates.with_masks(leaves):
            loss, grads = gradients_of([leaves[kind] for kind in UNIT_KINDS])
        grads = [grad.cpu() for grad in grads]
        if not math.isfinite(loss) or not all(bool(grad.isfinite().all()) for grad in grads):  # on all ranks
            problem = f"loss is {loss}" if not math.isfinite(loss) else "gradient is not finite"
            raise DivergenceError(f"search step {step}", f"the search {problem}; the generator was not updated")
        return loss, dict(zip(UNIT_KINDS, grads, strict=True))

    def proximal_strength(self, step: int) -> float:
        ramp = math.expm1(min(1.0, step / self.args.steps)) / math.expm1(1.0)
        return self.args.proximal * ramp

    def state_dict(self) -> dict[str, torch.Tensor]:
        tensors = {f"generator.{name}": tensor for name, tensor in self.generator.state_dict().items()}
        for index, state in self.optimizer.state_dict()["state"].items():
            tensors |= {f"optimizer.{index}.{name}": tensor for name, tensor in state.items()}
        tensors |= {f"inputs.{kind}": tensor for kind, tensor in self.inputs.items()}
        tensors["learning_rate"] = torch.tensor(self.learning_rate, dtype=torch.float64)
        return tensors | {"influence": self.influence, "dropped": self.dropped}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        state = upgrade_search_state(state, learning_rate=self.args.learning_rate, update_steps=self.update_steps)
        self.inputs = {kind: state[f"inputs.{kind}"].clone() for kind in UNIT_KINDS if f"inputs.{kind}" in state}
        self.influence = state["influence"].clone()
        self.dropped = state["dropped"].clone()
        self.learning_rate = float(state["learning_rate"])

        weights = {key.removeprefix("generator."): state[key] for key in state if key.startswith("generator.")}
        self.generator.load_state_dict(weights)
        moments: dict[int, dict[str, Any]] = {}
        for name, tensor in state.items():
            if name.startswith("optimizer."):
                _, index, key = name.split(".")
                moments.setdefault(int(index), {})[key] = tensor.clone()
        self.optimizer.load_state_dict(self.optimizer.state_dict() | {"state": moments})

    def _update_generator(self, step: int, loss: torch.Tensor) -> None:
        for group in self.optimizer.param_groups:
            group["lr"] = group["share"] * self.learning_rate * (1 - step / (self.args.steps + 1))
        self.optimizer.zero_grad(set_to_none=True)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.generator.parameters(), MAX_GRAD_NORM)
        self.optimizer.step()

    def _thresholded_scores(self, target: float) -> dict[UnitKind, torch.Tensor]:
        """Scores minus the threshold that retains the fraction `target`. The values are rank 0's; the gradient is that
        of this rank's generator, which is equal up to rounding."""
        scores = self.generator()
        shared = self._broadcast_scores(scores)
        thresholds = layer_thresholds(shared, self.budget, target)
        return {kind: tensor + (shared[kind] - tensor.detach()) - thresholds[kind] for kind, tensor in scores.items()}

    @torch.no_grad()
    def _final_scores(self) -> dict[UnitKind, torch.Tensor]:
        """Scores minus one global threshold, so that they compare across layers and kinds, as in `layer_thresholds`."""
        shared = self._broadcast_scores(self.generator())
        threshold = global_threshold(shared, self.budget, self.budget.remaining)
        return {kind: tensor - threshold for kind, tensor in shared.items()}

    def _broadcast_scores(self, scores: Masks) -> dict[UnitKind, torch.Tensor]:
        """Rank 0's `scores`, with -inf for dropped layers."""
        shared: Masks = {kind: self.ranks.broadcast(tensor.detach()) for kind, tensor in scores.items()}
        return {kind: tensor.masked_fill(self.dropped[:, None], -math.inf) for kind, tensor in shared.items()}

    def _least_influential(self, num_layers: int) -> torch.Tensor:
        dropped = torch.ones(self.budget.sizes.layers, dtype=torch.bool)
        dropped[most_influential(self.influence.tolist(), num_layers)] = False
        return dropped

    def _num_layers(self, step: int) -> int:
        """The number of layers retained at `step`. With stages, layers are dropped before any unit is pruned."""
        layers = self.budget.sizes.layers
        goal = self.budget.layers or layers
        if self.args.stages == 1 or step > self.args.steps:
            return goal
        target = self._target(step)
        if target <= self.budget.remaining:
            return goal
        num_layers = max(goal, math.ceil(layers * target - 1e-9))
        while num_layers > goal and replace(self.budget, layers=num_layers).min_remaining > target:
            num_layers -= 1  # fewer layers, so that each can have its minimum size
        return num_layers

    def _noise(self, step: int) -> torch.Generator | None:
        if not self.args.noisy:
            return None
        digest = hashlib.sha256(f"{self.args.seed} {step}".encode()).digest()
        return torch.Generator().manual_seed(int.from_bytes(digest[:4]))

    def _target(self, step: int) -> float:
        """The fraction to retain after `step`. With a single stage, layers are dropped at the first update."""
        goal = self.budget.remaining
        stages = self.args.stages
        update = step - self.calibration_steps
        if self.args.warm_start_rows:
            return goal
        if stages == 1:
            start = self.budget.layer_fraction
            progress = min(1.0, update / (RAMP_FRACTION * self.update_steps))
            return goal if progress == 1.0 else start - progress * (start - goal)
        stage = math.ceil(update * stages / self.update_steps)
        return goal if stage >= stages else goal ** (stage / stages)


def standardize(scores: Masks) -> dict[UnitKind, torch.Tensor]:
    """Rank-normalizes the scores of all units to a standard normal distribution."""
    flat = torch.cat([scores[kind].flatten() for kind in UNIT_KINDS])
    ranks = flat.argsort(stable=True).argsort(stable=True)
    normal = torch.special.ndtri((ranks.double() + 0.5) / len(ranks)).float()
    parts = normal.split([scores[kind].numel() for kind in UNIT_KINDS])
    return {kind: part.view_as(scores[kind]) for kind, part in zip(UNIT_KINDS, parts, strict=True)}


def global_threshold(scores: Masks, budget: PruningBudget, target: float) -> torch.Tensor:
    """The global score threshold that retains the fraction `target` of the prunable weights."""
    flat = torch.cat([scores[kind].flatten() for kind in UNIT_KINDS])
    costs = [torch.tensor(budget.sizes.costs(kind), dtype=torch.float64).expand_as(scores[kind]) for kind in UNIT_KINDS]
    present = ~flat.isneginf()  # excludes dropped layers
    descending, order = flat[present].sort(descending=True, stable=True)
    spent = torch.cat([tensor.flatten() for tensor in costs])[present][order].cumsum(0)
    return _midpoint(descending, int((spent <= target * budget.sizes.prunable).sum()))


def layer_thresholds(scores: Masks, budget: PruningBudget, target: float) -> dict[UnitKind, torch.Tensor]:
    """[L, 1] per kind: score thresholds that retain the fraction `target` of the prunable weights. They are all equal,
    except for `uniform`, where each layer and kind has its own."""
    threshold = global_threshold(scores, budget, target)
    if budget.shape != "uniform":
        return {kind: threshold.expand(budget.sizes.layers, 1) for kind in UNIT_KINDS}
    masks = budget.project({kind: scores[kind] - threshold for kind in UNIT_KINDS}, target)
    counts = {kind: int(masks[kind].sum(1).max()) for kind in UNIT_KINDS}
    rows = {kind: scores[kind].sort(dim=1, descending=True).values for kind in UNIT_KINDS}
    return {kind: torch.stack([_midpoint(row, counts[kind]) for row in rows[kind]])[:, None] for kind in UNIT_KINDS}


def _midpoint(descending: torch.Tensor, kept: int) -> torch.Tensor:
    """The midpoint between the `kept` highest scores and the rest; below all if all are kept, 0 if all are -inf."""
    if descending[0].isneginf():
        return torch.zeros(())
    if kept >= len(descending):
        return descending[-1] - MARGIN
    return descending[max(kept - 1, 0) : kept + 1].mean()


def default_learning_rate(steps: int) -> float:
    """The generator's learning rate in a search of `steps` updates.

    At this rate a score can change by MAX_SCORE_SHIFT during the search: Adam moves each head weight by at most the
    rate, which decays to zero, and the heads' inputs are normalized.
    """
    steps = max(steps, MIN_STEPS_FOR_SHIFT)
    return MAX_SCORE_SHIFT / (0.8 * WIDTH * steps / 2)  # 0.8: the mean magnitude of a standard normal


def count_stages(remaining: float) -> int:
    """The smallest number of stages in which each prunes at most a third of what the previous one left."""
    return max(1, math.ceil(math.log(remaining) / math.log(MIN_STAGE_RATIO) - 1e-9))
