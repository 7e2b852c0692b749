"""Taylor importance: the first-order estimate of the change in loss when a unit is removed.

Ma et al., "LLM-Pruner", arXiv 2305.11627, equation 3 to first order: |w * dL/dw|, summed over the coupled weights. L is
the loss of all calibration rows, so scores of different layers and kinds are comparable.
"""

from __future__ import annotations

from typing import Any

import torch

from lmray.pruning.importance.base import CalibrationRows, Scores, unit_scores
from lmray.pruning.structure import UNIT_KINDS, PrunableStructure, get_linear


def taylor(model: Any, structure: PrunableStructure, rows: CalibrationRows) -> Scores:
    """Scores in nats per supervised token and weight, on `rows`. Restores `requires_grad` and clears gradients."""
    weights = {
        id(get_linear(layer, part.linear).weight)
        for layer in structure.layers(model)
        for kind in UNIT_KINDS
        for part in structure.layout[kind].parts
    }
    original_flags = {parameter: parameter.requires_grad for parameter in model.parameters()}
    try:
        for parameter in original_flags:
            parameter.requires_grad_(id(parameter) in weights)
            parameter.grad = None
        _backward(model, rows)
        return unit_scores(model, structure, lambda linear, part: (linear.weight.double() * linear.weight.grad).abs())
    finally:
        for parameter, requires_grad in original_flags.items():
            parameter.requires_grad_(requires_grad)
            parameter.grad = None


def _backward(model: Any, rows: CalibrationRows) -> None:
    """Gradients of the mean loss over all supervised tokens of `rows`."""
    total = sum(int((labels_BT[:, 1:] >= 0).sum()) for _, labels_BT in rows)
    for ids_BT, labels_BT in rows:
        logits = model(input_ids=ids_BT.to(model.device), use_cache=False).logits[:, :-1]
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
        targets = labels_BT[:, 1:].to(logits.device)
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum")
        (loss / total).backward()
