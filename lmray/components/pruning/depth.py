"""Depth pruning: drops the decoder layers that change the hidden states least.

Men et al., "ShortGPT: Layers in Large Language Models are More Redundant Than You Expect", arXiv 2403.03853, equation
1: the block influence of a layer is 1 - cos(its input, its output), averaged over tokens.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from typing import TYPE_CHECKING, Any

import torch
from transformers import AutoModelForCausalLM

from lmray.components.pruning.importance.base import temporary_hooks
from lmray.errors import ConfigError
from lmray.models.layers import find_decoder_layers

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

PER_LAYER_FIELDS = ("layer_types", "no_rope_layers", "mlp_layer_types", "block_configs")
"""Config fields that have one entry per layer."""


def zero_influence(model: torch.nn.Module) -> torch.Tensor:
    """An empty accumulator for `accumulate_influence`: [L] float64."""
    return torch.zeros(len(find_decoder_layers(model)), dtype=torch.float64)


@contextmanager
def accumulate_influence(
    model: torch.nn.Module, sums_L: torch.Tensor, token_mask: Callable[[], torch.Tensor | None] | None = None
) -> Iterator[None]:
    """Adds each layer's influence to `sums_L` in forward passes. `token_mask`: see `wanda_sp.accumulate_inputs`."""

    def make_hook(index: int) -> Callable[..., None]:
        def hook(
            module: torch.nn.Module,
            inputs: tuple[Any, ...],
            kwargs: dict[str, Any],
            output: torch.Tensor | tuple[torch.Tensor, ...],
        ) -> None:
            before_BTE = (inputs[0] if inputs else kwargs["hidden_states"]).detach()
            after_BTE = (output[0] if isinstance(output, tuple) else output).detach()
            mask_BT = token_mask() if token_mask else torch.ones(before_BTE.shape[:2], dtype=torch.bool)
            if mask_BT is not None:
                dtype = torch.promote_types(before_BTE.dtype, torch.float32)
                before_NE, after_NE = (x[mask_BT.to(x.device)].to(dtype) for x in (before_BTE, after_BTE))
                sums_L[index] += (1 - torch.cosine_similarity(before_NE, after_NE, dim=-1)).sum().cpu()

        return hook

    layers = find_decoder_layers(model)
    handles = [layer.register_forward_hook(make_hook(index), with_kwargs=True) for index, layer in enumerate(layers)]
    with temporary_hooks(handles):
        yield


def count_retained_layers(total: int, remaining: float) -> int:
    """The most of `total` layers that fit into the fraction `remaining`. Raises ConfigError if that is none."""
    count = int(remaining * total + 1e-9)
    if not 1 <= count <= total:
        allowed = f"{math.ceil(1000 / total) / 1000:.3f} to 1"
        raise ConfigError("method.remaining", f"{remaining:g} of {total} layers leaves no layer", allowed=allowed)
    return count


def most_influential(influence: Sequence[float], count: int) -> list[int]:
    """Sorted indices of the `count` most influential layers."""
    return sorted(sorted(range(len(influence)), key=lambda layer: -influence[layer])[:count])


def drop_layers(model: PreTrainedModel, kept: Sequence[int]) -> PreTrainedModel:
    """A new model with only the layers `kept` of `model`, which is not modified."""
    layers = find_decoder_layers(model)
    names = {id(module): name for name, module in model.named_modules()}
    prefixes = {names[id(layer)] + ".": index for index, layer in enumerate(layers)}
    with torch.device("meta"):
        pruned = AutoModelForCausalLM.from_config(keep_layers_in_config(model.config, kept), dtype=model.dtype)
    pruned = pruned.to_empty(device="cpu")

    def renamed(name: str) -> str | None:
        prefix = next((candidate for candidate in prefixes if name.startswith(candidate)), None)
        if prefix is None:
            return name
        if prefixes[prefix] not in kept:
            return None
        stem = prefix.removesuffix(f"{prefixes[prefix]}.")
        return f"{stem}{list(kept).index(prefixes[prefix])}.{name.removeprefix(prefix)}"

    state = {renamed(name): tensor.detach().cpu() for name, tensor in model.state_dict().items()}
    pruned.load_state_dict({name: tensor for name, tensor in state.items() if name is not None}, assign=True)
    buffers = dict(pruned.named_buffers())
    for name, buffer in model.named_buffers():  # includes non-persistent buffers, like rotary frequencies
        if (target := buffers.get(renamed(name) or "")) is not None:  # missing if no layer of its type remains
            target.data = buffer.detach().cpu().clone()
    pruned.tie_weights()
    pruned.generation_config = deepcopy(model.generation_config)
    return pruned.eval()


def keep_layers_in_config(config: PreTrainedConfig, kept: Sequence[int]) -> PreTrainedConfig:
    fields: dict[str, Any] = config.to_dict() | {"num_hidden_layers": len(kept)}
    for name in PER_LAYER_FIELDS:
        if fields.get(name):
            fields[name] = [fields[name][layer] for layer in kept]
    return type(config)(**fields)
