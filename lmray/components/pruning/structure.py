"""The prunable units of a decoder layer: key-value groups with their query heads, and blocks of MLP channels.

A unit is the smallest structure that is retained or pruned. Pruning a key-value group removes its rows of `k_proj` and
`v_proj`, the rows of `q_proj` of its query heads, and their columns of `o_proj`. Pruning a block of MLP channels
removes rows of `gate_proj` and `up_proj` and columns of `down_proj`. Neither changes the width of the residual stream
or the architecture.

Differs from the paper (arXiv 2412.14426) in: its units are head dimensions, across all heads of a layer. RoPE rotates
those in pairs (arXiv 2104.09864), so masked dimensions leak into unmasked ones, and no stock class loads the result.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from peft import PeftModel

from lmray.errors import ConfigError
from lmray.models.architectures import list_model_types
from lmray.models.layers import find_decoder_layers

UnitKind = Literal["groups", "channels"]
UNIT_KINDS: tuple[UnitKind, ...] = ("groups", "channels")


@dataclass(frozen=True)
class LinearSlice:
    """One dimension of a linear layer's weight that units are sliced from."""

    linear: str
    """Dotted path within the decoder layer."""
    side: Literal["rows", "columns"]
    """`rows`: its outputs. `columns`: its inputs."""
    per: Literal["group", "head", "channel"]
    """The elements of that dimension: key-value heads, query heads, or single channels."""


@dataclass(frozen=True)
class UnitLayout:
    """Where the weights of one kind of prunable unit lie in a decoder layer.

    For example, a block of MLP channels consists of rows of `gate_proj` and `up_proj`, and of columns of `down_proj`.
    """

    parts: tuple[LinearSlice, ...]
    """The rows or columns of each linear layer from which pruning removes a unit's weights."""
    gated: tuple[str, ...]
    """Linear layers whose outputs are masked; zeroing them removes the unit's effect on the residual stream."""


LLAMA_LAYOUT: Mapping[UnitKind, UnitLayout] = {
    "groups": UnitLayout(
        (
            LinearSlice("self_attn.q_proj", "rows", "head"),
            LinearSlice("self_attn.k_proj", "rows", "group"),
            LinearSlice("self_attn.v_proj", "rows", "group"),
            LinearSlice("self_attn.o_proj", "columns", "head"),
        ),
        gated=("self_attn.v_proj",),
    ),
    "channels": UnitLayout(
        (
            LinearSlice("mlp.gate_proj", "rows", "channel"),
            LinearSlice("mlp.up_proj", "rows", "channel"),
            LinearSlice("mlp.down_proj", "columns", "channel"),
        ),
        gated=("mlp.gate_proj", "mlp.up_proj"),
    ),
}
"""Llama's layout, which most decoders share."""
LAYOUTS: Mapping[str, Mapping[UnitKind, UnitLayout]] = dict.fromkeys(list_model_types("pruning"), LLAMA_LAYOUT)
"""Layouts by `model_type`. Other architectures work without an entry if their linear layers have Llama's names."""


@dataclass(frozen=True)
class LayerSizes:
    """Dimensions of the decoder layers, which are all equal. The field names are keys in `pruning.json`."""

    layers: int
    hidden: int
    groups: int
    """Key-value heads."""
    heads_per_group: int
    head_dim: int
    channels: int
    block: int
    """MLP channels per unit; the last unit has the remainder."""

    @property
    def blocks(self) -> int:
        return -(-self.channels // self.block)

    def units(self, kind: UnitKind) -> int:
        """Units of `kind` in a layer."""
        return self.groups if kind == "groups" else self.blocks

    def widths(self, kind: UnitKind) -> list[int]:
        """Each unit's number of outputs in the gated layers."""
        if kind == "groups":
            return [self.head_dim] * self.groups
        return [min(self.block, self.channels - start) for start in range(0, self.channels, self.block)]

    def costs(self, kind: UnitKind) -> list[int]:
        """Each unit's number of weights."""
        if kind == "groups":
            return [2 * (1 + self.heads_per_group) * self.head_dim * self.hidden] * self.groups
        return [3 * width * self.hidden for width in self.widths("channels")]

    @property
    def prunable(self) -> int:
        """The number of weights in all units."""
        return self.layers * sum(sum(self.costs(kind)) for kind in UNIT_KINDS)

    def indices(self, part: LinearSlice, kept: Sequence[int]) -> torch.Tensor:
        """The indices of the units `kept` along the dimension of `part`."""
        if part.per == "channel":
            spans = [range(unit * self.block, min((unit + 1) * self.block, self.channels)) for unit in kept]
        else:
            width = self.head_dim * (self.heads_per_group if part.per == "head" else 1)
            spans = [range(unit * width, (unit + 1) * width) for unit in kept]
        return torch.tensor([index for span in spans for index in span], dtype=torch.long)

    def unit_of(self, part: LinearSlice) -> torch.Tensor:
        """The unit of every index along the dimension of `part`."""
        if part.per == "channel":
            return torch.arange(self.channels) // self.block
        width = self.head_dim * (self.heads_per_group if part.per == "head" else 1)
        return torch.arange(self.groups * width) // width


@dataclass(frozen=True)
class PrunableStructure:
    """The prunable structure of a model."""

    sizes: LayerSizes
    layout: Mapping[UnitKind, UnitLayout]
    model_type: str

    def layers(self, model: torch.nn.Module) -> list[Any]:
        """The decoder layers of `model`, plain or with a PEFT adapter."""
        return find_decoder_layers(model)


def find_structure(model: torch.nn.Module, *, block: int) -> PrunableStructure:
    """The prunable structure of `model`, with `block` MLP channels per unit; needs no weights. Raises ConfigError for
    an unsupported architecture, and for layers of different sizes."""
    base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
    config = base.config.get_text_config()
    if config is not base.config:
        problem = f"`{base.config.model_type}` contains more than a language model, and cannot be pruned"
        raise ConfigError("method.name", problem, allowed=", ".join(LAYOUTS), hint="save its language model by itself")
    layers = find_decoder_layers(model)
    layout = LAYOUTS.get(config.model_type, LLAMA_LAYOUT)
    widths = [_widths(layer, layout) for layer in layers]
    if not widths or None in widths:
        missing = next(filter(None, (_missing_linears(layer, layout) for layer in layers)), "decoder layers")
        problem = f"`{config.model_type}` is not supported for pruning: it has no {missing}"
        hint = (
            "add its linear layers to LAYOUTS in lmray/components/pruning/structure.py; "
            "fused and MoE layers are unsupported"
        )
        raise ConfigError("method.name", problem, allowed=", ".join(LAYOUTS), hint=hint)
    if len(set(widths)) > 1:
        raise ConfigError("method.name", "the layers of this model have different widths; it may already be pruned")
    heads = config.num_attention_heads
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // heads
    query, key, channels = widths[0]  # type: ignore[misc]
    sizes = LayerSizes(len(layers), config.hidden_size, key // head_dim, query // key, head_dim, channels, block)
    if not 1 <= block <= channels:
        raise ValueError(f"blocks of {block} channels in an MLP of {channels}")
    return PrunableStructure(sizes, layout, config.model_type)


def find_output_bias(model: torch.nn.Module, structure: PrunableStructure) -> str | None:
    """The first output projection with a bias, which affects the residual stream even if fully pruned; or None."""
    parts = [part for layout in structure.layout.values() for part in layout.parts if part.side == "columns"]
    for layer in structure.layers(model):
        for part in parts:
            if getattr(get_linear(layer, part.linear), "bias", None) is not None:
                return part.linear
    return None


def get_linear(layer: torch.nn.Module, path: str) -> Any:
    """The module at `path` of a decoder layer, or None."""
    module: Any = layer
    for name in path.split("."):
        module = getattr(module, name, None)
    return module


def _missing_linears(layer: torch.nn.Module, layout: Mapping[UnitKind, UnitLayout]) -> str:
    names = [part.linear for kind in layout.values() for part in kind.parts]
    return ", ".join(name for name in names if getattr(get_linear(layer, name), "in_features", None) is None)


def _widths(layer: torch.nn.Module, layout: Mapping[UnitKind, UnitLayout]) -> tuple[int, int, int] | None:
    """Widths of queries, keys and MLP; None if a linear layer is missing."""
    if _missing_linears(layer, layout):
        return None
    query, key = (get_linear(layer, layout["groups"].parts[index].linear).out_features for index in (0, 1))
    return query, key, get_linear(layer, layout["channels"].parts[0].linear).out_features
