"""The active adapter of a model, for tasks that run the model themselves."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch


def active_adapter(model: torch.nn.Module) -> str | None:
    """The handle of the enabled adapter, if any."""
    layers = [module for module in model.modules() if hasattr(module, "disable_adapters")]
    if not layers or all(module.disable_adapters for module in layers):
        return None
    active = getattr(model, "active_adapter", None)
    return active if isinstance(active, str) else None
