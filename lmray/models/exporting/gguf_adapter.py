"""Converts a LoRA adapter to a GGUF file, which llama.cpp applies to a GGUF file of the base model (`--lora`).

GGUF has one alpha for all layers, so each layer's scale is folded into its B, and alpha is 0, which means no scaling.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import gguf
import torch
from gguf import GGUFWriter

from lmray.errors import ArtifactError
from lmray.models.architectures import get_architecture
from lmray.models.exporting.gguf_writer import TENSOR_TYPES, make_name_map, reorder_rows, write_tensors
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.lora_delta import parse_factors, scale_factors

ADAPTER_TYPES = ("f32", "f16", "bf16")
_MERGE_HINT = "merge it: `merged: true` in a serve job, or `--format gguf` in an export"


def convert_adapter(folder: Path, model: Any) -> dict[str, torch.Tensor]:
    """The factors of the PEFT adapter in `folder` under their GGUF names. `model` is its base, of an architecture that
    GGUF export supports, and needs no weights. Raises ArtifactError for all but plain LoRA on linear layers."""
    try:
        adapter = read_adapter_folder(folder, model)
    except ArtifactError as error:
        hint = _MERGE_HINT if "merge" in (error.hint or "") else error.hint
        raise ArtifactError(error.where, error.found, allowed=error.allowed, hint=hint) from None
    config = model.config
    where = str(folder)
    if adapter.config.target_parameters:
        raise ArtifactError(where, "has `target_parameters`, which llama.cpp cannot apply", hint=_MERGE_HINT)
    names = make_name_map(config)
    tensors = {}
    for layer, delta in scale_factors(parse_factors(adapter.tensors, where), adapter.config.to_dict()).items():
        name = names.get_name(layer)
        if name is None or (layer == "lm_head" and config.tie_word_embeddings):
            raise ArtifactError(where, f"adapts `{layer}`, which has no weights of its own in GGUF", hint=_MERGE_HINT)
        tensors[f"{name}.weight.lora_a"] = delta.a_rI.contiguous()
        tensors[f"{name}.weight.lora_b"] = reorder_rows(delta.b_Or, layer, config).contiguous()
    return tensors


def write_gguf_adapter(folder: Path, model: Any, target: Path, *, name: str, type: str = "f32") -> None:
    """Writes the adapter in `folder` to the file `target`, in one of ADAPTER_TYPES. Raises as `convert_adapter`."""
    tensors = convert_adapter(folder, model)
    writer = GGUFWriter(target, str(get_architecture(model.config.model_type).gguf))
    writer.add_name(name)
    writer.add_type(gguf.GGUFType.ADAPTER)
    writer.add_string(gguf.Keys.Adapter.TYPE, "lora")
    writer.add_float32(gguf.Keys.Adapter.LORA_ALPHA, 0.0)
    write_tensors(writer, list(tensors.items()), TENSOR_TYPES[type])
