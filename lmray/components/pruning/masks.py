"""Pruning masks: their size, and the projection of scores onto masks that meet a budget and can be exported.

Shapes: L decoder layers, U units of a kind in a layer. A mask is 1 for a retained unit and 0 for a pruned one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Literal

import torch

from lmray.components.pruning.structure import UNIT_KINDS, LayerSizes, UnitKind
from lmray.errors import ConfigError

Masks = Mapping[UnitKind, torch.Tensor]
"""[L, U] per kind."""
Shape = Literal["uniform", "padded", "hetero"]
"""`uniform`: equal layer sizes. `padded`: any masks, zero-padded. `hetero`: any masks, per-layer MLP widths."""


def make_full_masks(sizes: LayerSizes) -> dict[UnitKind, torch.Tensor]:
    """Masks that retain every unit."""
    return {kind: torch.ones(sizes.layers, sizes.units(kind)) for kind in UNIT_KINDS}


def retained_fraction(masks: Masks, sizes: LayerSizes) -> torch.Tensor:
    """The fraction of prunable weights that `masks` retain, as a scalar."""
    kept = [(masks[kind] * _costs(sizes, kind, masks[kind])).sum() for kind in UNIT_KINDS]
    return (kept[0] + kept[1]) / sizes.prunable


def budget_loss(masks: Masks, sizes: LayerSizes, target: float) -> torch.Tensor:
    """R = log(max(r, p) / min(r, p)) for the retained fraction r and the target p; a scalar that is 0 on target (arXiv
    2412.14426; the form is that of DISP-LLM, arXiv 2410.11988)."""
    retained = retained_fraction(masks, sizes)
    return (torch.log(retained.clamp(min=1e-10)) - torch.log(torch.tensor(target))).abs()


def project(
    scores: Masks,
    sizes: LayerSizes,
    target: float,
    *,
    shape: Shape,
    multiple_of: int,
    group_counts: Sequence[int] | None = None,
    importance: Callable[[torch.Tensor], torch.Tensor] = torch.sigmoid,
) -> dict[UnitKind, torch.Tensor]:
    """Masks that retain the highest-scoring units, as close to the fraction `target` of all prunable weights as `shape`
    allows without exceeding it. A layer whose scores are all -inf is dropped; all others retain units of each kind.

    `multiple_of`: granularity of the MLP width, except for `padded`. `group_counts`: for `uniform`, the allowed numbers
    of key-value heads, ascending; None allows any. `importance`: maps a unit's score to the importance per weight; the
    default turns the generator's logits into probabilities. Raises ConfigError if the minimum size exceeds `target`.
    """
    kept_L = ~torch.isneginf(scores["groups"]).all(1)
    candidates: Masks = {kind: scores[kind][kept_L] for kind in UNIT_KINDS}
    if shape == "uniform":
        importances: Masks = {kind: importance(candidates[kind].float()) for kind in UNIT_KINDS}
        allowed = group_counts or range(1, sizes.groups + 1)
        groups, channels = _uniform_counts(importances, sizes, target, multiple_of, allowed)
        counts = {"groups": [groups] * len(candidates["groups"]), "channels": [channels] * len(candidates["groups"])}
    else:
        step = _block_step(sizes, multiple_of) if shape == "hetero" else 1
        counts = _per_layer_counts(candidates, sizes, target, step)
    masks: dict[UnitKind, torch.Tensor] = {}
    for kind in UNIT_KINDS:
        masks[kind] = torch.zeros_like(scores[kind], dtype=torch.float32)
        masks[kind][kept_L] = _top_k_masks(candidates[kind], counts[kind])
    return masks


def min_fraction(sizes: LayerSizes, multiple_of: int, groups: int = 1, *, layers: int | None = None) -> float:
    """The smallest fraction that `project` can retain with `groups` key-value heads in `layers` layers, or in all."""
    narrowest = _cost(sizes, "groups", groups) + _cost(sizes, "channels", _block_step(sizes, multiple_of))
    return narrowest * (layers or sizes.layers) / sizes.prunable


@dataclass(frozen=True)
class PruningBudget:
    """The target size and shape of a pruned model."""

    sizes: LayerSizes
    remaining: float
    """Fraction of the prunable weights to retain."""
    shape: Shape
    group_counts: tuple[int, ...] = ()
    """Allowed numbers of key-value heads of a `uniform` model, ascending; empty allows any."""
    multiple_of: int = 1
    """Granularity of the MLP width (for `padded`, of the saved width), or one unit if that is wider."""
    layers: int | None = None
    """Number of decoder layers to retain; None retains all."""

    @property
    def layer_fraction(self) -> float:
        """Fraction of the prunable weights that is in the retained layers."""
        return (self.layers or self.sizes.layers) / self.sizes.layers

    @property
    def min_remaining(self) -> float:
        """The smallest feasible `remaining`."""
        multiple_of = 1 if self.shape == "padded" else self.multiple_of
        return min_fraction(self.sizes, multiple_of, self.min_groups, layers=self.layers)

    @property
    def min_groups(self) -> int:
        """The minimum number of key-value heads per layer."""
        return self.group_counts[0] if self.group_counts else 1

    def project(
        self,
        scores: Masks,
        fraction: float | None = None,
        *,
        importance: Callable[[torch.Tensor], torch.Tensor] = torch.sigmoid,
    ) -> dict[UnitKind, torch.Tensor]:
        """Exportable masks of the highest `scores` within the budget, or within a larger `fraction`; see `project`."""
        target = self.remaining if fraction is None else fraction
        return project(
            scores,
            self.sizes,
            target,
            shape=self.shape,
            importance=importance,
            multiple_of=self.multiple_of,
            group_counts=self.group_counts,
        )


def _uniform_counts(
    importances: Masks, sizes: LayerSizes, target: float, multiple_of: int, group_counts: Sequence[int]
) -> tuple[int, int]:
    """The feasible numbers of groups and MLP blocks per layer with the highest size-weighted total importance."""
    layers = len(importances["groups"])
    available = _max_weights(target, sizes) / layers
    best: tuple[float, tuple[int, int]] | None = None
    gains = {kind: _cumulative_importance(importances[kind], sizes, kind) for kind in UNIT_KINDS}
    totals = {kind: [0, *accumulate(sizes.costs(kind))] for kind in UNIT_KINDS}
    step = _block_step(sizes, multiple_of)
    widths = sorted({*range(step, sizes.blocks + 1, step), sizes.blocks})  # the original width is always allowed
    for groups in group_counts:
        left = available - totals["groups"][groups]
        blocks = [count for count in widths if totals["channels"][count] <= left]
        if not blocks:
            continue
        gain = float(gains["groups"][groups - 1] + gains["channels"][blocks[-1] - 1])
        if best is None or gain > best[0]:
            best = (gain, (groups, blocks[-1]))
    if best is None:
        fewest = group_counts[0]
        heads = "one key-value group" if fewest == 1 else f"{fewest} key-value groups"
        problem = f"{target:g} is less than {heads} and an MLP of {step * sizes.block} channels in every layer"
        allowed = f"{min_fraction(sizes, multiple_of, fewest, layers=layers):.3f} to 1"
        raise ConfigError("method.remaining", problem, allowed=allowed)
    return best[1]


def _cumulative_importance(importance_LU: torch.Tensor, sizes: LayerSizes, kind: UnitKind) -> torch.Tensor:
    """[U]: the total importance of the top 1, 2, ... units of every layer."""
    gains_LU = importance_LU * _costs(sizes, kind, importance_LU)
    return gains_LU.sort(dim=1, descending=True).values.sum(0).cumsum(0)


def _per_layer_counts(scores: Masks, sizes: LayerSizes, target: float, step: int) -> dict[UnitKind, list[int]]:
    """The number of units of each kind per layer: the minimum, then greedily the highest scores across layers that fit.
    MLP blocks are added `step` at a time by their mean score; the remainder forms one last chunk."""
    steps: dict[UnitKind, int] = {"groups": 1, "channels": step}
    layers = len(scores["groups"])
    counts: dict[UnitKind, list[int]] = {kind: [steps[kind]] * layers for kind in UNIT_KINDS}
    available = _max_weights(target, sizes) - sum(_cost(sizes, kind, steps[kind]) for kind in UNIT_KINDS) * layers
    if available < 0:
        problem = f"{target:g} is less than one unit of each kind in every layer"
        allowed = f"{min_fraction(sizes, step * sizes.block, layers=layers):.3f} to 1"
        raise ConfigError("method.remaining", problem, allowed=allowed)
    ranked = []
    for kind, size in steps.items():
        for layer, row in enumerate(scores[kind].sort(dim=1, descending=True).values.tolist()):
            chunks = (row[start : start + size] for start in range(size, len(row), size))
            ranked += [(sum(chunk) / len(chunk), kind, layer, len(chunk)) for chunk in chunks]
    full: set[tuple[UnitKind, int]] = set()
    totals = {kind: [0, *accumulate(sizes.costs(kind))] for kind in UNIT_KINDS}
    for _, kind, layer, added in sorted(ranked, key=lambda entry: -entry[0]):
        cost = totals[kind][counts[kind][layer] + added] - totals[kind][counts[kind][layer]]
        if (kind, layer) in full or cost > available:
            full.add((kind, layer))
            continue
        counts[kind][layer] += added
        available -= cost
    return counts


def _top_k_masks(scores_LU: torch.Tensor, counts: list[int]) -> torch.Tensor:
    masks = torch.zeros_like(scores_LU, dtype=torch.float32)
    for layer, count in enumerate(counts):
        masks[layer, scores_LU[layer].topk(count).indices] = 1.0
    return masks


def _block_step(sizes: LayerSizes, multiple_of: int) -> int:
    """The number of blocks that makes up `multiple_of` channels, or all blocks of a narrower MLP."""
    return min(max(multiple_of // sizes.block, 1), sizes.blocks)


def _max_weights(target: float, sizes: LayerSizes) -> float:
    """The number of weights that may be retained, with a tolerance for rounding."""
    return target * sizes.prunable * (1 + 1e-9)


def _cost(sizes: LayerSizes, kind: UnitKind, count: int) -> int:
    """The number of weights in the first `count` units of a layer; only the last MLP block can be smaller."""
    return sum(sizes.costs(kind)[:count])


def _costs(sizes: LayerSizes, kind: UnitKind, like: torch.Tensor) -> torch.Tensor:
    return torch.tensor(sizes.costs(kind), dtype=torch.float32, device=like.device)
