"""The transformer blocks of a model: the units that are sharded and all-gathered."""

from __future__ import annotations

import torch

from lmray.models.kinds import unwrap_peft


def find_blocks(model: torch.nn.Module) -> list[torch.nn.Module]:
    """The blocks of `model`; empty if the architecture does not declare them."""
    names = set(getattr(unwrap_peft(model), "_no_split_modules", None) or ())
    return [module for module in model.modules() if type(module).__name__ in names]
