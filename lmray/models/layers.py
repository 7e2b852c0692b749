"""Gradient checkpointing and `torch.compile` for a model's decoder layers.

Chen et al., "Training Deep Nets with Sublinear Memory Cost", arXiv 1604.06174, section 4: only each layer's inputs are
saved, and its activations are recomputed in the backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from peft import PeftModel
from transformers.modeling_layers import GradientCheckpointingLayer

BACKEND = "inductor"


def find_decoder_layers(model: torch.nn.Module) -> list[Any]:
    """The layers that support gradient checkpointing; empty if the model's code does not."""
    return [module for module in model.modules() if isinstance(module, GradientCheckpointingLayer)]


def enable_gradient_checkpointing(
    model: Any, recompute_context: Callable[[], AbstractContextManager[object]] | None
) -> None:
    """Enables gradient checkpointing. `recompute_context` is entered during recomputation, besides the RNG state and
    autocast that PyTorch restores. None for compiled layers, whose recomputation is part of the compiled graph."""
    base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
    settings: dict[str, Any] = {"use_reentrant": False}
    if recompute_context is not None:
        settings["context_fn"] = lambda: (nullcontext(), recompute_context())
    base.gradient_checkpointing_enable(gradient_checkpointing_kwargs=settings)


class CompiledLayers:
    """A model's decoder layers, compiled on first use with dynamic shapes."""

    def __init__(self, model: torch.nn.Module):
        self.layers = find_decoder_layers(model)
        self.calls = [torch.compile(layer._call_impl, dynamic=True, backend=BACKEND) for layer in self.layers]

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Runs the layers compiled within the block. Outside it, for generation and saving, the model is unchanged."""
        before = [layer._compiled_call_impl for layer in self.layers]
        for layer, call in zip(self.layers, self.calls, strict=True):
            layer._compiled_call_impl = call
        try:
            yield
        finally:
            for layer, call in zip(self.layers, before, strict=True):
                layer._compiled_call_impl = call
