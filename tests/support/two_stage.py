"""The naive twin of `method: prune`: one-shot pruning of a model in memory, without recovery."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from lmray.components.pruning.depth import (
    accumulate_influence,
    count_retained_layers,
    drop_layers,
    most_influential,
    zero_influence,
)
from lmray.components.pruning.gates import kept_units
from lmray.components.pruning.importance.base import CalibrationRows, Scores, zero_inputs
from lmray.components.pruning.importance.magnitude import magnitude
from lmray.components.pruning.importance.taylor import accumulate_saliency, compute_taylor_scores
from lmray.components.pruning.importance.wanda_sp import accumulate_inputs, compute_scores
from lmray.components.pruning.masks import project
from lmray.components.pruning.shrink import build_pruned_model, group_counts
from lmray.components.pruning.structure import PrunableStructure, find_structure


def run_calibration(model: Any, rows: CalibrationRows) -> None:
    for ids_BT, _ in rows:
        model(input_ids=ids_BT.to(model.device), use_cache=False)


def wanda_sp(model: Any, structure: PrunableStructure, rows: CalibrationRows) -> Scores:
    """Scores of all units of `model` on calibration `rows`, normalized per layer and kind."""
    squares = zero_inputs(structure)
    with torch.no_grad(), accumulate_inputs(model, structure, squares):
        run_calibration(model, rows)
    return compute_scores(model, structure, squares)


def taylor(model: Any, structure: PrunableStructure, rows: CalibrationRows) -> Scores:
    """Scores in nats per supervised token and weight, on `rows`."""
    saliency = zero_inputs(structure)
    total = sum(int((labels_BT[:, 1:] >= 0).sum()) for _, labels_BT in rows)
    with accumulate_saliency(model, structure, saliency):
        for ids_BT, labels_BT in rows:
            embedded = model.get_input_embeddings()(ids_BT.to(model.device)).detach().requires_grad_()
            logits = model(inputs_embeds=embedded, use_cache=False).logits[:, :-1]
            logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
            targets = labels_BT[:, 1:].to(logits.device)
            loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum")
            torch.autograd.grad(loss / total, embedded)
    return compute_taylor_scores(structure, saliency)


@torch.no_grad()
def block_influence(model: Any, rows: CalibrationRows) -> list[float]:
    """Block influence of each layer on calibration `rows`: 0 if it only scales its input, 2 if it negates it."""
    sums_L = zero_influence(model)
    with accumulate_influence(model, sums_L):
        run_calibration(model, rows)
    tokens = sum(ids_BT.numel() for ids_BT, _ in rows)
    return (sums_L / tokens).tolist()


def layers_to_keep(influence: Sequence[float], remaining: float) -> list[int]:
    """Sorted indices of the most influential layers, at most the fraction `remaining` of all (equally sized) layers.
    Raises ConfigError if that leaves no layer."""
    return most_influential(influence, count_retained_layers(len(influence), remaining))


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
