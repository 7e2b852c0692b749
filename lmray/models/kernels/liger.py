"""Liger's kernels for training steps on GPUs: norms, rotary positions, gated MLPs in one pass over memory each.

Hsu et al., "Liger Kernel", arXiv 2410.10989. The package `liger-kernel` knows which of them compute what an
architecture does. Here they take part for the length of a step only: outside of one the model is plain `transformers`.
The loss stays lmray's own, which is taken chunk by chunk as theirs is, and of supervised tokens alone.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import torch
from peft import PeftModel

from lmray.errors import ConfigError
from lmray.models.architectures import get_architecture

ACTIVATIONS = {"silu": "swiglu", "swish": "swiglu", "gelu_pytorch_tanh": "geglu"}
"""What the kernels for gated MLPs compute between the products."""
PARTS = {"rope": True, "rms_norm": True, "cross_entropy": False, "fused_linear_cross_entropy": False}


def unfit(model: torch.nn.Module) -> str | None:
    """Why Liger's kernels do not compute what `model` does, or None; needs no weights, nor the package."""
    base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
    if not get_architecture(base.config.model_type).liger_kernels or _code(base) is None:
        return f"they are not known to compute what a `{base.config.model_type}` does"
    activation = _activation(base.config)
    return None if activation in ACTIVATIONS else f"they have no MLP with `{activation}`"


def _activation(config: Any) -> str | None:
    return getattr(config, "hidden_activation", None) or getattr(config, "hidden_act", None)


def _code(base: Any) -> str | None:
    """The module of `transformers` that the architecture is written in; a strategy may have given it another class."""
    modules = (kind.__module__ for kind in type(base).__mro__)
    return next((name for name in modules if name.startswith("transformers.models.")), None)


class Liger:
    """A placed model, for which `unfit` said None, whose training steps run by Liger's kernels."""

    def __init__(self, model: torch.nn.Module):
        base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
        self.code = vars(sys.modules[_code(base) or ""])
        self.forwards: dict[torch.nn.Module, Any] = {}
        """By the module whose own they stand for."""
        self.functions = self._taken(base)
        """By their names in the architecture's code."""
        if not self.forwards:
            found = f"the `liger-kernel` that is installed does not know a `{base.config.model_type}`"
            raise ConfigError("model.kernels", found, hint="`pip install -U liger-kernel`, or `model.kernels: plain`")

    def _taken(self, base: Any) -> dict[str, Any]:
        """Lets the package change model and code, and takes both back: what it changed is kept here."""
        apply = import_module("liger_kernel.transformers")._apply_liger_kernel_to_instance
        before = dict(self.code)
        own = {module: dict(vars(module)) for module in base.modules()}
        mlp = ACTIVATIONS[_activation(base.config) or ""]
        apply(model=base, **PARTS, swiglu=mlp == "swiglu", geglu=mlp == "geglu")
        changed = {name: new for name, new in self.code.items() if new is not before.get(name)}
        self.code.update({name: before[name] for name in changed if name in before})
        for module, attributes in own.items():
            for name in ("forward", "extra_repr", "_get_name"):
                new = vars(module).pop(name, None)
                if name in attributes:
                    vars(module)[name] = attributes[name]
                elif name == "forward" and new is not None:
                    self.forwards[module] = new
        return {name: new for name, new in changed.items() if name in before and not isinstance(new, type)}

    @contextmanager
    def running(self) -> Iterator[None]:
        """Within the block the model runs by the kernels."""
        before = {name: self.code[name] for name in self.functions}
        self.code.update(self.functions)
        for module, forward in self.forwards.items():
            module.forward = forward
        try:
            yield
        finally:
            self.code.update(before)
            for module in self.forwards:
                del module.forward
