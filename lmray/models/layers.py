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
from transformers import GradientCheckpointingLayer

from lmray.models.kinds import get_model_kind, unwrap_peft

BACKEND = "inductor"


def get_language_model(model: Any) -> torch.nn.Module:
    """The decoder of a multimodal model; any other model itself."""
    is_multimodal = hasattr(model, "config") and get_model_kind(model.config).takes_images
    return unwrap_peft(model).get_decoder() if is_multimodal else model


def find_decoder_layers(model: torch.nn.Module) -> list[Any]:
    """The language model's layers that support gradient checkpointing; empty if the model's code does not."""
    return [module for module in get_language_model(model).modules() if isinstance(module, GradientCheckpointingLayer)]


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
