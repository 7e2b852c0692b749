"""Experimental: models with a different MLP width in each layer, in the format of DeciLM (Nemotron-NAS).

`config.json` has one entry of `block_configs` per layer, with `attention.n_heads_in_group` and `ffn.intermediate_size`,
as vLLM's `DeciLMForCausalLM` reads them. As in that class, all layers have the same number of query heads. The format
was checked against vLLM's source, not by running vLLM, which also wants the config's code from the Hub.

`transformers` rejects such a folder, since it would build all layers equally wide; `lmray.models.loading.load` reads
it. Nemotron-NAS models that ship their own code use that code.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any

from huggingface_hub.dataclasses import strict
from transformers import AutoModelForCausalLM, MistralConfig, MistralForCausalLM

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

MODEL_TYPE = "nemotron-nas"
SUPPORTED_VARIANT = "MLPs of different widths"


@strict
class HeteroConfig(MistralConfig):
    """Mistral's config without a window, so Llama's with any head count. `intermediate_size` is the maximum."""

    model_type = MODEL_TYPE

    sliding_window: int | None = None
    block_configs: list | None = None

    def __post_init__(self, **kwargs: object) -> None:
        super().__post_init__(**kwargs)
        if self.block_configs is not None:  # transformers builds a default config to compare with
            _check_block_configs(self)

    @property
    def mlp_widths(self) -> list[int]:
        return [block["ffn"]["intermediate_size"] for block in self.block_configs or ()]


class DeciLMForCausalLM(MistralForCausalLM):
    """Mistral with a different MLP width in each layer."""

    config_class = HeteroConfig

    def __init__(self, config: HeteroConfig):
        if config.block_configs is None:
            raise ValueError("its config has no `block_configs`")
        super().__init__(config)
        for layer, width in zip(self.model.layers, config.mlp_widths, strict=True):
            layer_config = deepcopy(config)
            layer_config.intermediate_size = width
            layer.mlp = type(layer.mlp)(layer_config)  # type: ignore[operator]


AutoModelForCausalLM.register(HeteroConfig, DeciLMForCausalLM)


def is_hetero(folder: Path) -> bool:
    """Whether the model in `folder` has this format and no code of its own."""
    try:
        config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
        return config["model_type"] == MODEL_TYPE and "auto_map" not in config
    except (OSError, ValueError, KeyError, TypeError):  # loading the config reports the error
        return False


def make_block_configs(widths: Sequence[int], heads_per_group: int) -> list[dict[str, Any]]:
    """`block_configs` for layers with these MLP widths and `heads_per_group` query heads per key-value head."""
    attention = {"n_heads_in_group": heads_per_group, "no_op": False, "replace_with_linear": False}
    return [
        {"attention": attention, "ffn": {"intermediate_size": width, "no_op": False, "replace_with_linear": False}}
        for width in widths
    ]


def _check_block_configs(config: PreTrainedConfig) -> None:
    blocks = config.block_configs
    if len(blocks) != config.num_hidden_layers:
        raise ValueError(f"`block_configs` has {len(blocks)} layers instead of {config.num_hidden_layers}")
    heads = config.num_attention_heads // config.num_key_value_heads
    for number, block in enumerate(blocks):
        attention, ffn = (block.get(name) or {} for name in ("attention", "ffn"))
        width = ffn.get("intermediate_size")
        if attention.get("n_heads_in_group") != heads or not isinstance(width, int) or width < 1:
            raise ValueError(f"`block_configs` of layer {number} is not supported; allowed: {SUPPORTED_VARIANT}")
        if any(part.get(name) for part in (attention, ffn) for name in ("no_op", "replace_with_linear")):
            found = f"`block_configs` of layer {number} has no attention or no MLP"
            raise ValueError(f"{found}; allowed: {SUPPORTED_VARIANT}")
