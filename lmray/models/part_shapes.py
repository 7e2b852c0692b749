"""Sizes of the parts of a model that not every token passes through: routed experts, and the vision tower."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch

from lmray.models.experts import find_expert_layers, get_top_k
from lmray.models.kinds import find_parts, unwrap_peft

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from lmray.models.types import HFModel

_MERGE_SIZES = ("spatial_merge_size", "scale_factor", "pooling_kernel_size")
"""Config fields for the side, in patches, of the square that becomes one image token."""


@dataclass(frozen=True)
class ExpertShape:
    """The routed experts of all layers. Parameter counts: `base` are loaded, `added` come with the adapter."""

    count: int
    """Experts per layer."""
    top_k: int
    """Experts per token."""
    layers: int
    width: int
    """Intermediate size of one expert."""
    base: int
    added: int
    adapted: int
    """Base parameters with a low-rank update."""
    is_trained: bool
    is_router_trained: bool
    router_aux_loss_coef: float
    """The config's, or 0."""

    @property
    def active_fraction(self) -> float:
        return self.top_k / self.count


@dataclass(frozen=True)
class VisionShape:
    """Everything outside the language model. Parameter counts are as in `ModelShape`; widths are the tower's."""

    base: int
    added: int
    trained: int
    tower: int
    """Base parameters of the tower without the projector."""
    projector: int
    trained_parts: tuple[str, ...]
    layers: int
    hidden: int
    intermediate: int
    patches_per_token: int
    """Patches that the tower encodes for each image token."""
    tile_patches: int
    """Patches that attend to each other; 0 if those of a whole image do."""


def read_expert_shape(model: torch.nn.Module) -> ExpertShape | None:
    """The shape of the experts of `model` with its adapter; None if it has no stacked experts."""
    base = unwrap_peft(model)
    layers = [layer for layer in find_expert_layers(model) if layer.weights]
    if not layers:
        return None
    text_config = base.config.get_text_config()
    modules = [base.get_submodule(layer.name) for layer in layers]
    weights = [weight for layer in layers for weight in layer.weights.values()]
    wrappers: list[Any] = [part for module in modules for part in module.modules() if hasattr(part, "parameter_name")]
    routers = [base.get_submodule(layer.router) for layer in layers if layer.router]
    count = len(weights[0])
    return ExpertShape(
        count=count,
        top_k=get_top_k(base.config) or count,
        layers=len(layers),
        width=min(weight[0].numel() for weight in weights) // text_config.hidden_size,
        base=_count(weights),
        added=_count(weight for module in modules for name, weight in module.named_parameters() if "lora_" in name),
        adapted=_count(wrapper.get_param() for wrapper in wrappers),
        is_trained=_is_trained(modules),
        is_router_trained=_is_trained(routers),
        router_aux_loss_coef=getattr(text_config, "router_aux_loss_coef", None) or 0.0,
    )


def count_by_part(model: HFModel) -> dict[str, int]:
    """Parameters of `model` in `language`, `tower`, `projector` and `other`."""
    parts = find_parts(model)
    counts = {"language": 0, "tower": 0, "projector": 0, "other": 0}
    for name, weight in unwrap_peft(model).named_parameters():
        counts[parts.find_part(name)] += weight.numel()
    return counts


def read_vision_shape(model: HFModel, base_counts: dict[str, int]) -> VisionShape | None:
    """The shape of the vision tower of `model` with its adapter; None for a text model. `base_counts` is the result of
    `count_by_part` without the adapter."""
    parts = find_parts(model)
    if not parts.non_language:
        return None
    outside = [(parts.find_part(name), weight) for name, weight in unwrap_peft(model).named_parameters()]
    outside = [(part, weight) for part, weight in outside if part != "language"]
    base = sum(base_counts.values()) - base_counts["language"]
    tower = getattr(model.config, "vision_config", None)
    hidden = _get_size((tower,), ("embed_dim", "hidden_size"))
    return VisionShape(
        base=base,
        added=_count(weight for _, weight in outside) - base,
        trained=_count(weight for _, weight in outside if weight.requires_grad),
        tower=base_counts["tower"],
        projector=base_counts["projector"],
        trained_parts=tuple(sorted({part for part, weight in outside if weight.requires_grad})),
        layers=_get_size((tower,), ("num_hidden_layers", "depth")),
        hidden=hidden,
        intermediate=_get_size((tower,), ("intermediate_size",)) or 4 * hidden,
        patches_per_token=_count_patches_per_token(model.config, tower),
        tile_patches=(_get_size((tower,), ("image_size",)) // (_get_size((tower,), ("patch_size",)) or 1)) ** 2,
    )


def _count_patches_per_token(config: PreTrainedConfig, tower: Any) -> int:
    if tokens := _get_size((config,), ("mm_tokens_per_image",)):  # Gemma 3 pools every image to this many
        return max(1, (tower.image_size // tower.patch_size) ** 2 // tokens)
    return (_get_size((config, tower), _MERGE_SIZES) or 1) ** 2


def _get_size(configs: Iterable[Any], names: Iterable[str]) -> int:
    """The first of the fields `names` that one of `configs` has; 0 if none does."""
    values = (getattr(config, name, None) for config in configs for name in names)
    return next((value for value in values if isinstance(value, int)), 0)


def _count(weights: Iterable[torch.Tensor]) -> int:
    return sum(weight.numel() for weight in weights)


def _is_trained(modules: Iterable[torch.nn.Module]) -> bool:
    return any(weight.requires_grad for module in modules for weight in module.parameters())
