"""Small models to prune, and their logits."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from lmray.components.pruning.masks import Shape
from lmray.components.pruning.record import KeptUnits, PruningRecord, WeightCounts, make_pruning_record
from lmray.components.pruning.shrink import build_pruned_model, num_parameters
from lmray.components.pruning.structure import PrunableStructure

PARENT = {"source": "親モデル", "revision": None, "digest": "d" * 64}
IDS = torch.randint(1, 97, (2, 21), generator=torch.Generator().manual_seed(0))


def make(config: Any, dtype: torch.dtype = torch.float32) -> Any:
    """A model with random weights, none of them zero, not even biases and norms."""
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(deepcopy(config))
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.2)
    model.generation_config.max_new_tokens = 17
    return model.to(dtype).eval()


@torch.no_grad()
def logits(model: Any) -> torch.Tensor:
    return model(IDS).logits


def save(
    model: Any, structure: PrunableStructure, kept: KeptUnits, folder: Path, *, shape: Shape, asked: float = 0.6
) -> PruningRecord:
    """Prunes `model` and saves it with its pruning record, as a run does."""
    pruned = build_pruned_model(model, structure, kept, shape)
    counts = WeightCounts(before=num_parameters(model), after=num_parameters(pruned))
    record = make_pruning_record(structure.sizes, kept, shape=shape, asked=asked, parent=PARENT, parameters=counts)
    pruned.save_pretrained(folder)
    record.save(folder)
    return record
