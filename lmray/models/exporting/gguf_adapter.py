"""Converts a LoRA adapter to a GGUF file, which llama.cpp applies to a GGUF file of the base model (`--lora`).

GGUF has one alpha for all layers, so each layer's scale is folded into its B, and alpha is 0, which means no scaling.
Nothing here imports torch: a replica converts the adapters that it loads.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import gguf
import numpy as np
from gguf import GGMLQuantizationType, GGUFWriter
from gguf.quants import quantize

from lmray.errors import ArtifactError
from lmray.models.architectures import get_architecture
from lmray.models.gguf_layout import make_name_map, reorder_rows
from lmray.models.loading.adapter_folder import BaseLayout, NeedsMergeError, check_adapter_folder, describe_base
from lmray.models.lora_format import PREFIX, get_scale

if TYPE_CHECKING:
    from lmray.models.types import HFModel

ADAPTER_TYPES = ("f32", "f16", "bf16")
_MERGE_HINT = "merge it: `merged: true` in a serve job, or `--format gguf` in an export"


@dataclass(frozen=True)
class GgufBase:
    """What the conversion needs to know of an adapter's base model, under the names of its config."""

    layout: BaseLayout
    model_type: str
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    tie_word_embeddings: bool


def describe_gguf_base(model: HFModel | GgufBase) -> GgufBase:
    """`model` is of an architecture that GGUF export supports, and needs no weights. A description stays as it is."""
    if isinstance(model, GgufBase):
        return model
    config = model.config
    return GgufBase(
        describe_base(model),
        config.model_type,
        config.num_hidden_layers,
        config.num_attention_heads,
        config.num_key_value_heads,
        config.tie_word_embeddings,
    )


def convert_adapter(folder: Path, model: HFModel | GgufBase) -> dict[str, np.ndarray]:
    """The factors of the PEFT adapter in `folder` under their GGUF names. `model` is its base, or that one's
    `GgufBase`. Raises ArtifactError for all but plain LoRA on linear layers."""
    base = describe_gguf_base(model)
    try:
        adapter = check_adapter_folder(folder, base.layout)
    except NeedsMergeError as error:
        raise ArtifactError(error.where, error.found, allowed=error.allowed, hint=_MERGE_HINT) from None
    where = str(folder)
    if adapter.config["target_parameters"]:
        raise ArtifactError(where, "has `target_parameters`, which llama.cpp cannot apply", hint=_MERGE_HINT)

    names = make_name_map(base)
    weights = {key.removeprefix(PREFIX): values for key, values in adapter.read_weights()}
    tensors = {}
    for layer in dict.fromkeys(key.rpartition(".lora_")[0] for key in weights):
        a_rI = weights.get(f"{layer}.lora_A.weight")
        b_Or = weights.get(f"{layer}.lora_B.weight")
        if a_rI is None or b_Or is None or b_Or.shape[1] != len(a_rI):
            raise ArtifactError(where, f"the factors of `{layer}` do not match")
        name = names.get_name(layer)
        if name is None or (layer == "lm_head" and base.tie_word_embeddings):
            raise ArtifactError(where, f"adapts `{layer}`, which has no weights of its own in GGUF", hint=_MERGE_HINT)
        tensors[f"{name}.weight.lora_a"] = a_rI
        tensors[f"{name}.weight.lora_b"] = reorder_rows(b_Or * get_scale(layer, len(a_rI), adapter.config), layer, base)
    return tensors


def write_gguf_adapter(folder: Path, model: HFModel | GgufBase, target: Path, *, name: str, type: str = "f32") -> None:
    """Writes the adapter in `folder` to the file `target`, in one of ADAPTER_TYPES. Raises as `convert_adapter`."""
    base = describe_gguf_base(model)
    tensors = convert_adapter(folder, base)
    writer = GGUFWriter(target, str(get_architecture(base.model_type).gguf))
    writer.add_name(name)
    writer.add_type(gguf.GGUFType.ADAPTER)
    writer.add_string(gguf.Keys.Adapter.TYPE, "lora")
    writer.add_float32(gguf.Keys.Adapter.LORA_ALPHA, 0.0)

    stored = GGMLQuantizationType[type.upper()]
    for key, values in tensors.items():
        writer.add_tensor(key, quantize(values, stored), raw_dtype=stored)
    try:
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
    finally:
        writer.close()
