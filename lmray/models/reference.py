"""The reference model of an adapter run: the same model with the adapter disabled, without a second copy."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def disable_adapter(model: torch.nn.Module) -> Iterator[None]:
    """Disables the PEFT layers within the block. Unlike PEFT's own `disable_adapter`, it leaves `requires_grad` alone,
    since changing that would reshard the weights."""
    layers = [module for module in model.modules() if getattr(module, "_disable_adapters", None) is False]
    for layer in layers:
        layer._disable_adapters = True  # type: ignore[assignment]
    try:
        yield
    finally:
        for layer in layers:
            layer._disable_adapters = False  # type: ignore[assignment]
