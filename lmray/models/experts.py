"""Mixtures of experts: finds the routed experts, which `transformers` stacks in 3-D parameters, and their routers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch

from lmray.models.kinds import find_parts, unwrap_peft

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_ROUTERS = ("router", "gate")
"""Attribute names of a router, which is a sibling of `experts`."""
_TOP_K = ("num_experts_per_tok", "top_k_experts", "moe_topk", "moe_k")
"""Config fields for the number of experts per token."""


@dataclass(frozen=True)
class ExpertLayer:
    """The routed experts of one decoder layer. Names are those of the model without an adapter."""

    name: str
    weights: dict[str, torch.nn.Parameter]
    """The stacked matrices by name, with the experts along the first dimension. Empty if they are quantized."""
    router: str | None
    is_quantized: bool = False


def find_expert_layers(model: torch.nn.Module) -> list[ExpertLayer]:
    """The language model's layers with stacked experts. `model` may be on the meta device or wrapped by PEFT."""
    base = unwrap_peft(model)
    layers = []
    for name, module in base.named_modules():
        parent, _, last = name.rpartition(".")
        if last != "experts" or find_parts(base).find_part(name) != "language":
            continue
        experts: Any = module.get_base_layer() if hasattr(module, "get_base_layer") else module
        if any(isinstance(child, torch.nn.Linear) for child in experts.modules()):  # ordinary linear layers
            continue
        stacked = {key: weight for key, weight in experts.named_parameters(recurse=False) if weight.dim() == 3}
        is_packed = "Mxfp4" in type(experts).__name__  # its weights are not parameters
        is_quantized = is_packed or any(weight.element_size() < 2 for weight in stacked.values())
        weights = {} if is_quantized else {f"{name}.{key}": weight for key, weight in stacked.items()}
        router = next((f"{parent}.{key}" for key in _ROUTERS if hasattr(base.get_submodule(parent), key)), None)
        layers.append(ExpertLayer(name, weights, router, is_quantized))
    return layers


def get_top_k(config: PreTrainedConfig) -> int | None:
    """The number of experts per token; None if `config` does not state one."""
    values = (getattr(config.get_text_config(), name, None) for name in _TOP_K)
    return next((value for value in values if isinstance(value, int)), None)
