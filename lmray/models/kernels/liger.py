"""Liger's fused GPU kernels for training: RMSNorm, RoPE and gated MLPs.

Hsu et al., "Liger Kernel", arXiv 2410.10989. `liger-kernel` picks the kernels for an architecture. They are active only
during a step; otherwise the model is stock `transformers`. The loss stays lmray's own, which is chunked like Liger's
and covers supervised tokens only.
"""

from __future__ import annotations

import logging
import sys
from contextlib import AbstractContextManager
from importlib import import_module
from typing import TYPE_CHECKING, Any

import torch
from peft import PeftModel

from lmray.errors import ConfigError
from lmray.models.architectures import get_architecture
from lmray.models.patches import Patches

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

ACTIVATIONS = {"silu": "swiglu", "swish": "swiglu", "gelu_pytorch_tanh": "geglu"}
"""Liger's gated MLP kernel for each activation function."""
PATCHES = {"rope": True, "rms_norm": True, "cross_entropy": False, "fused_linear_cross_entropy": False}


def find_unsupported_reason(model: torch.nn.Module) -> str | None:
    """The reason `model` cannot use Liger's kernels, or None. Needs neither weights nor the package."""
    base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
    if not get_architecture(base.config.model_type).liger_kernels or _find_modeling_module(base) is None:
        return f"they are not verified for `{base.config.model_type}`"
    activation = _get_activation(base.config)
    return None if activation in ACTIVATIONS else f"they do not support the activation `{activation}`"


def _get_activation(config: PreTrainedConfig) -> str | None:
    config = config.get_text_config()
    return getattr(config, "hidden_activation", None) or getattr(config, "hidden_act", None)


def _find_modeling_module(base: PreTrainedModel) -> str | None:
    """The `transformers` module that defines the architecture. Searches the MRO, as sharding may subclass the model."""
    modules = (kind.__module__ for kind in type(base).__mro__)
    return next((name for name in modules if name.startswith("transformers.models.")), None)


class LigerKernels:
    """Patches a supported model with Liger's kernels during training steps. It must already be on its device."""

    def __init__(self, model: torch.nn.Module):
        base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
        modeling = sys.modules[_find_modeling_module(base) or ""]
        self.namespace = vars(modeling)
        self.forwards: dict[torch.nn.Module, Any] = {}
        """Liger's forward methods, by the module that they patch."""
        self.functions = self._capture_patches(base)
        """Liger's functions, by their names in the architecture's Python module."""
        if not self.forwards:
            found = f"the installed `liger-kernel` does not support `{base.config.model_type}`"
            raise ConfigError("model.kernels", found, hint="`pip install -U liger-kernel`, or `model.kernels: plain`")
        functions = {(modeling, name): function for name, function in self.functions.items()}
        self.patches = Patches(functions | {(module, "forward"): forward for module, forward in self.forwards.items()})

    def _capture_patches(self, base: PreTrainedModel) -> dict[str, Any]:
        """Lets the package patch the model and its Python module, records the patches, and reverts them."""
        logging.getLogger("liger_kernel.backends.registry").setLevel(logging.ERROR)  # it lists other vendors' backends
        apply = import_module("liger_kernel.transformers")._apply_liger_kernel_to_instance
        before = dict(self.namespace)
        original_attributes = {module: dict(vars(module)) for module in base.modules()}
        mlp = ACTIVATIONS[_get_activation(base.config) or ""]
        apply(model=base, **PATCHES, swiglu=mlp == "swiglu", geglu=mlp == "geglu")
        changed = {name: new for name, new in self.namespace.items() if new is not before.get(name)}
        self.namespace.update({name: before[name] for name in changed if name in before})
        for module, attributes in original_attributes.items():
            for name in ("forward", "extra_repr", "_get_name"):
                new = vars(module).pop(name, None)
                if name in attributes:
                    vars(module)[name] = attributes[name]
                elif name == "forward" and new is not None:
                    self.forwards[module] = new
        functions = {name: new for name, new in changed.items() if name in before and not isinstance(new, type)}
        functions.pop("apply_rotary_pos_emb_vision", None)  # the self-check covers only the decoder
        return functions

    def activate(self) -> AbstractContextManager[None]:
        """Applies the patches within the block."""
        return self.patches.activate()
