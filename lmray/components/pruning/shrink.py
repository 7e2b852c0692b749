"""Building the pruned model: slices the pruned units out of the weights, and writes a config of the new sizes.

`uniform`: all layers have the same width, and the architecture is unchanged. `padded`: layers are padded with zeros to
the widest, which does not change the outputs. `hetero`: each MLP has its own width, and heads are padded. A Llama whose
number of heads does not divide its hidden size, which Llama's config rejects, is saved as a Mistral without a sliding
window: it has the same tensors and forward pass.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from huggingface_hub.errors import StrictDataclassError
from peft import PeftModel
from transformers import AutoModelForCausalLM, MistralConfig

from lmray.components.pruning.depth import drop_layers
from lmray.components.pruning.masks import Shape
from lmray.components.pruning.record import KeptUnits, kept_layers
from lmray.components.pruning.structure import UNIT_KINDS, LinearSlice, PrunableStructure, get_linear
from lmray.errors import ConfigError
from lmray.models.architectures import get_architecture
from lmray.models.hetero import MODEL_TYPE, HeteroConfig, make_block_configs
from lmray.models.tensors import copy_buffers

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

LLAMA_ONLY_FIELDS = ("model_type", "architectures", "attention_bias", "mlp_bias", "pretraining_tp")
"""Fields of Llama's config that Mistral's lacks."""


@dataclass(frozen=True)
class PrunedSizes:
    """Sizes of the pruned model as saved, including zero padding."""

    groups: int
    """Key-value heads of every layer."""
    channels: tuple[int, ...]
    """MLP width, by layer."""
    shape: Shape


def compute_pruned_sizes(
    structure: PrunableStructure, kept: KeptUnits, shape: Shape, *, multiple_of: int = 1
) -> PrunedSizes:
    """The saved sizes for the units `kept`; MLP widths are rounded up to `multiple_of`, capped at the original."""
    unit_widths = structure.sizes.widths("channels")
    widest = structure.sizes.channels
    retained = [max(1, sum(unit_widths[unit] for unit in units)) for units in kept["channels"]]
    widths = [min(widest, -(-width // multiple_of) * multiple_of) for width in retained]
    if shape != "hetero":
        widths = [max(widths)] * len(widths)
    return PrunedSizes(max(map(len, kept["groups"])), tuple(widths), shape)


def num_parameters(model: torch.nn.Module) -> int:
    """The number of parameters, counting tied weights once."""
    return sum(parameter.numel() for parameter in model.parameters())


def build_pruned_model(
    model: PreTrainedModel, structure: PrunableStructure, kept: KeptUnits, shape: Shape, *, multiple_of: int = 1
) -> PreTrainedModel:
    """The pruned copy of `model`, on the CPU. Adapters must be merged; unpruned tensors are shared with `model`, and
    layers without retained units are dropped.

    `kept`: the retained units by kind and layer (`kept_units`). MLPs are padded with zeros to a multiple of
    `multiple_of`. Raises ConfigError for quantized weights, and if no model class supports the result.
    """
    if getattr(model.config, "quantization_config", None) is not None:
        hint = "merge the adapter into the unquantized weights it was trained from, and prune those"
        raise ConfigError("model.quantization", "quantized weights cannot be pruned", hint=hint)
    if len(layers := kept_layers(kept)) < structure.sizes.layers:
        model = drop_layers(model, layers)
        kept = {kind: [kept[kind][index] for index in layers] for kind in UNIT_KINDS}
    sizes = compute_pruned_sizes(structure, kept, shape, multiple_of=multiple_of)
    config = make_pruned_config(model.config, structure, sizes)
    with torch.device("meta"):
        pruned = AutoModelForCausalLM.from_config(config, dtype=model.dtype)
    pruned.load_state_dict(_prune_state_dict(model, structure, kept, sizes), assign=True)
    copy_buffers(model, pruned)
    pruned.tie_weights()
    pruned.generation_config = deepcopy(model.generation_config)
    return pruned.eval()


def _prune_state_dict(
    model: torch.nn.Module, structure: PrunableStructure, kept: KeptUnits, sizes: PrunedSizes
) -> dict[str, torch.Tensor]:
    """The state dict of `model` on the CPU, without the pruned units and padded with zeros to `sizes`."""
    state = model.state_dict()
    names = {id(module): name for name, module in model.named_modules()}
    for index, layer in enumerate(structure.layers(model)):
        units = {kind: kept[kind][index] for kind in UNIT_KINDS}
        sliced = slice_layer(layer.state_dict(), structure, units, sizes, index)
        state |= {f"{names[id(layer)]}.{name}": tensor.cpu() for name, tensor in sliced.items()}
    return {name: tensor.cpu() for name, tensor in state.items()}


def slice_layer(
    state: Mapping[str, torch.Tensor],
    structure: PrunableStructure,
    units: Mapping[Any, Sequence[int]],
    sizes: PrunedSizes,
    index: int,
) -> dict[str, torch.Tensor]:
    """The `state` of a decoder layer with only `units`, by kind, padded to the sizes of layer `index`."""
    sliced = dict(state)
    for kind in UNIT_KINDS:
        for part in structure.layout[kind].parts:
            slicer = _Slicer(part, structure, units[kind], _padded_size(part, structure, sizes, index))
            for name in state.keys() & {f"{part.linear}.weight", f"{part.linear}.bias"}:
                sliced[name] = slicer(state[name])
    return sliced


def _padded_size(part: LinearSlice, structure: PrunableStructure, sizes: PrunedSizes, index: int) -> int:
    """The saved length of the dimension of `part` in layer `index`."""
    if part.per == "channel":
        return sizes.channels[index]
    return len(structure.sizes.indices(part, range(sizes.groups)))


class _Slicer:
    """Selects the retained indices along one dimension of a tensor, and pads it with zeros to `total`."""

    def __init__(self, part: LinearSlice, structure: PrunableStructure, kept: Sequence[int], total: int):
        self.axis = 0 if part.side == "rows" else 1
        self.indices = structure.sizes.indices(part, kept)
        self.total = total

    def __call__(self, tensor: torch.Tensor) -> torch.Tensor:
        if self.axis == 1 and tensor.dim() == 1:  # a bias: pruning columns removes no output
            return tensor
        sliced = tensor.index_select(self.axis, self.indices.to(tensor.device))
        missing = self.total - len(self.indices)
        if missing:
            shape = list(sliced.shape)
            shape[self.axis] = missing
            sliced = torch.cat([sliced, sliced.new_zeros(shape)], dim=self.axis)
        return sliced.contiguous()


def make_pruned_config(config: PreTrainedConfig, structure: PrunableStructure, sizes: PrunedSizes) -> PreTrainedConfig:
    heads = sizes.groups * structure.sizes.heads_per_group
    changes = {
        "num_key_value_heads": sizes.groups,
        "num_attention_heads": heads,
        "head_dim": structure.sizes.head_dim,
        "intermediate_size": max(sizes.channels),
    }
    fields = {**config.to_dict(), **changes}
    common = {name: value for name, value in fields.items() if name not in (*LLAMA_ONLY_FIELDS, "sliding_window")}
    if sizes.shape == "hetero" or config.model_type == MODEL_TYPE:
        _check_hetero(config)
        blocks = make_block_configs(sizes.channels, structure.sizes.heads_per_group)
        return HeteroConfig(**{**common, "block_configs": blocks})
    if config.model_type != "llama" or structure.sizes.hidden % heads == 0:
        return type(config)(**fields)
    if config.attention_bias or config.mlp_bias:
        problem = f"leaves {heads} heads, which do not divide the hidden size {structure.sizes.hidden}"
        hint = "retain a number of heads that divides it: change `method.remaining`, or set `method.shape: uniform`"
        raise ConfigError("method.remaining", f"{problem}: no transformers class supports that with biases", hint=hint)
    return MistralConfig(**common, sliding_window=None, architectures=["MistralForCausalLM"])


def _check_hetero(config: PreTrainedConfig) -> None:
    plain = get_architecture(config.model_type).hetero_pruning and getattr(config, "sliding_window", None) is None
    if not plain or getattr(config, "attention_bias", False) or getattr(config, "mlp_bias", False):
        problem = f"this `{config.model_type}` cannot have layers of different widths: no model class supports it"
        allowed = "llama and mistral, without biases and sliding windows"
        raise ConfigError("method.shape", problem, allowed=allowed, hint="`shape: padded` or `uniform`")


def group_counts(model: torch.nn.Module, structure: PrunableStructure, shape: Shape) -> tuple[int, ...]:
    """The numbers of key-value heads per layer for which a valid config exists, ascending. `model` may have an adapter.
    Raises ConfigError if the architecture does not support `shape`."""
    config = _base_model(model).config
    if shape == "hetero":
        _check_hetero(config)
    return tuple(count for count in range(1, structure.sizes.groups + 1) if _has_config(config, structure, count))


def check_exportable(model: torch.nn.Module, structure: PrunableStructure, groups: int) -> None:
    """Raises ConfigError if pruning `model` to `groups` key-value heads and the narrowest MLP gives tensor shapes that
    do not match the pruned config. `model` may have an adapter and needs no weights."""
    base = _base_model(model)
    sizes = _uniform_sizes(structure, groups, structure.sizes.widths("channels")[0])
    with torch.device("meta"):
        config = make_pruned_config(base.config, structure, sizes)
        pruned = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    shapes = {name.replace(".base_layer.", "."): list(parameter.shape) for name, parameter in base.named_parameters()}
    names = {id(module): name for name, module in base.named_modules()}
    for index, layer in enumerate(structure.layers(base)):
        for part in (part for kind in UNIT_KINDS for part in structure.layout[kind].parts):
            total = _padded_size(part, structure, sizes, index)
            name = names[id(get_linear(layer, part.linear))]
            shapes[f"{name}.weight"][0 if part.side == "rows" else 1] = total
            if part.side == "rows" and f"{name}.bias" in shapes:
                shapes[f"{name}.bias"][0] = total
    for name, parameter in pruned.named_parameters():
        if name in shapes and shapes[name] != list(parameter.shape):
            raise ConfigError(
                "method.name",
                f"`{name}` depends on the number of heads or MLP channels, but is not in the pruning layout: it would "
                f"have shape {shapes[name]}, and the pruned `{base.config.model_type}` expects {list(parameter.shape)}",
                hint="describe the architecture in LAYOUTS in lmray/components/pruning/structure.py",
            )


def _base_model(model: torch.nn.Module) -> Any:
    return model.get_base_model() if isinstance(model, PeftModel) else model


def _uniform_sizes(structure: PrunableStructure, groups: int, channels: int) -> PrunedSizes:
    return PrunedSizes(groups, (channels,) * structure.sizes.layers, "uniform")


def _has_config(config: PreTrainedConfig, structure: PrunableStructure, groups: int) -> bool:
    try:
        make_pruned_config(config, structure, _uniform_sizes(structure, groups, structure.sizes.channels))
    except (ConfigError, StrictDataclassError, ValueError):  # the last two: transformers' own checks
        return False
    return True
