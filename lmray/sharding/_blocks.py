"""The transformer blocks of a model: the units that are sharded and all-gathered."""

from __future__ import annotations

from typing import Any

import torch


def unwrap_peft(model: Any) -> torch.nn.Module:
    """The `transformers` model inside a PEFT wrapper."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def find_blocks(model: torch.nn.Module) -> list[torch.nn.Module]:
    """The blocks of `model`; empty if the architecture does not declare them."""
    names = set(getattr(unwrap_peft(model), "_no_split_modules", None) or ())
    return [module for module in model.modules() if type(module).__name__ in names]
