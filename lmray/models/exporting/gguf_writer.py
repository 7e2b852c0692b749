"""Converts a model folder to a GGUF file, for llama.cpp and tools built on it.

Keys and tensor names follow the GGUF specification, via the `gguf` package. The `llama` architecture stores query and
key rows in the original Llama's order, where RoPE pairs adjacent dimensions; `transformers` pairs the two halves of a
head. Mistral is also written as `llama`. If its head count does not divide its hidden size, as after pruning,
`transformers` needs an explicit config to read the file back, since it assumes a Llama.

Shapes: H heads, P RoPE pairs of a head.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import torch
from gguf import GGMLQuantizationType, GGUFWriter, LlamaFileType
from gguf.quants import quant_shape_to_byte_shape, quantize

from lmray.errors import ArtifactError
from lmray.heartbeat import HEARTBEAT
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.architectures import get_architecture, list_model_types
from lmray.models.exporting.gguf_vocabulary import add_vocabulary
from lmray.models.loading.load import load_model
from lmray.models.loading.progress import track_loading
from lmray.models.quiet import quiet

ROPE_TYPES = ("default", "linear", "llama3", "yarn")
"""Values of `rope_type` that GGUF can express."""
_HF_HINT = "`--format hf` exports it"


@dataclass(frozen=True)
class GgufTypes:
    """Storage types of a GGUF file's matrices; 1-D tensors are always float32."""

    matrix: GGMLQuantizationType
    file: LlamaFileType
    fallback: GGMLQuantizationType
    """For matrices whose row length is not a multiple of the quantization block."""


_F16 = GGMLQuantizationType.F16
TENSOR_TYPES = {
    "f32": GgufTypes(GGMLQuantizationType.F32, LlamaFileType.ALL_F32, GGMLQuantizationType.F32),
    "f16": GgufTypes(_F16, LlamaFileType.MOSTLY_F16, _F16),
    "bf16": GgufTypes(GGMLQuantizationType.BF16, LlamaFileType.MOSTLY_BF16, GGMLQuantizationType.BF16),
    "q8_0": GgufTypes(GGMLQuantizationType.Q8_0, LlamaFileType.MOSTLY_Q8_0, _F16),
}
TYPE_BY_DTYPE = {torch.float32: "f32", torch.float16: "f16", torch.bfloat16: "bf16"}


def write_gguf(
    folder: Path, target: Path, *, type: str, name: str, progress: ProgressCallback = ignore_progress
) -> None:
    """Writes the model in `folder` to the file `target`, with matrices of `type` (`auto`: their own dtype). Raises
    ArtifactError for an unsupported architecture, RoPE scaling or tokenizer."""
    model_type = check_architecture(folder)
    with quiet(), track_loading(progress):
        model: Any = load_model(folder, read_weights_dtype(folder))
    writer = GGUFWriter(target, str(get_architecture(model_type).gguf))
    types = TENSOR_TYPES[TYPE_BY_DTYPE[model.dtype] if type == "auto" else type]
    writer.add_name(name)
    _add_hyperparameters(writer, model.config, folder)
    writer.add_file_type(types.file)
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    add_vocabulary(writer, folder, rows=model.config.vocab_size)
    _write_tensors(writer, model, types, progress)


def check_architecture(folder: Path) -> str:
    """The `model_type` of the model in `folder`. Raises ArtifactError if it cannot be exported."""
    try:
        model_type = json.loads((folder / "config.json").read_text(encoding="utf-8"))["model_type"]
    except (OSError, ValueError, KeyError, TypeError):
        raise ArtifactError(f"model folder {folder}", "has no readable config.json") from None
    if not get_architecture(model_type).gguf:
        hint = _HF_HINT
        if model_type == "nemotron-nas":
            hint = "prune it to `shape: uniform` or `padded`: GGUF readers do not support layers of different widths"
        problem = f"is a `{model_type}`, which cannot be written as GGUF"
        raise ArtifactError(f"model folder {folder}", problem, allowed=", ".join(list_model_types("gguf")), hint=hint)
    return model_type


def read_weights_dtype(folder: Path) -> str:
    """The dtype of the weights in `folder`, as `load_model` names it."""
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    dtype = str(config.get("dtype") or config.get("torch_dtype") or "float32")
    return dtype if dtype in ("float32", "float16", "bfloat16") else "float32"


def _add_hyperparameters(writer: GGUFWriter, config: Any, folder: Path) -> None:
    heads = config.num_attention_heads
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // heads
    window = getattr(config, "sliding_window", None) or config.max_position_embeddings
    writer.add_context_length(min(config.max_position_embeddings, window))  # within which the window has no effect
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_key_length(head_dim)
    writer.add_value_length(head_dim)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_vocab_size(config.vocab_size)
    writer.add_rope_dimension_count(head_dim)
    writer.add_rope_freq_base(config.rope_parameters["rope_theta"])
    _add_rope_scaling(writer, config, folder)


def _add_rope_scaling(writer: GGUFWriter, config: Any, folder: Path) -> None:
    rope = config.rope_parameters
    kind, allowed = rope["rope_type"], [name for name in ROPE_TYPES if name != "llama3" or writer.arch == "llama"]
    custom = [key for key in ("attention_factor", "mscale", "mscale_all_dim") if rope.get(key) is not None]
    custom += ["truncate"] if rope.get("truncate") is False else []
    if kind not in allowed or custom:
        with_custom = f" with `{custom[0]}`" if custom else ""
        found = f"has RoPE scaling `{kind}`{with_custom}, which cannot be written as GGUF"
        raise ArtifactError(f"model folder {folder}", found, allowed=", ".join(allowed), hint=_HF_HINT)
    if kind in ("linear", "yarn"):
        writer.add_rope_scaling_type(gguf.RopeScalingType(kind))
        writer.add_rope_scaling_factor(rope["factor"])
    if kind == "yarn":
        original = rope.get("original_max_position_embeddings") or config.max_position_embeddings
        writer.add_rope_scaling_orig_ctx_len(original)
        for key in ("beta_fast", "beta_slow"):
            if rope.get(key) is not None:
                getattr(writer, f"add_rope_scaling_yarn_{key}")(rope[key])


def _write_tensors(writer: GGUFWriter, model: Any, types: GgufTypes, progress: ProgressCallback) -> None:
    """Converts one tensor at a time, to bound memory."""
    tensors = list(_rename_tensors(model, writer.arch))
    for name, tensor in tensors:
        stored = _choose_type(tensor, types)
        shape = quant_shape_to_byte_shape(tuple(tensor.shape), stored)
        writer.add_tensor_info(name, shape, np.dtype(np.uint8), prod(shape), raw_dtype=stored)
    try:
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        for done, (name, tensor) in enumerate(tensors):
            HEARTBEAT.beat(f"writing {name}")
            progress("writing tensors", done, len(tensors))
            writer.write_tensor_data(quantize(tensor.float().numpy(), _choose_type(tensor, types)))
        progress("writing tensors", len(tensors), len(tensors))
    finally:
        writer.close()


def _choose_type(tensor: torch.Tensor, types: GgufTypes) -> GGMLQuantizationType:
    if tensor.dim() == 1:
        return GGMLQuantizationType.F32
    block, _ = gguf.GGML_QUANT_SIZES[types.matrix]
    return types.matrix if tensor.shape[-1] % block == 0 else types.fallback


def _rename_tensors(model: Any, architecture: str) -> Iterator[tuple[str, torch.Tensor]]:
    """The weights under their GGUF names, in layer order; a tied output head is skipped."""
    config = model.config
    (arch,) = [key for key, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture]
    names = gguf.get_tensor_name_map(arch, config.num_hidden_layers)
    if config.rope_parameters["rope_type"] == "llama3":
        yield "rope_freqs.weight", _compute_rope_divisors(model)
    for name, tensor in model.state_dict().items():
        if name == "lm_head.weight" and config.tie_word_embeddings:
            continue
        heads = {"q_proj": config.num_attention_heads, "k_proj": config.num_key_value_heads}
        layer = name.split(".")[-2]
        if architecture == "llama" and layer in heads:
            tensor = interleave_rope_rows(tensor, heads[layer])
        gguf_name = names.get_name(name, try_suffixes=(".weight", ".bias"))
        if gguf_name is None:
            raise ArtifactError(f"weights `{name}`", f"have no name in GGUF's `{architecture}`")
        yield gguf_name, tensor.detach().contiguous()


def interleave_rope_rows(tensor: torch.Tensor, heads: int) -> torch.Tensor:
    """Reorders each head's rows from the half-split RoPE layout to the interleaved one."""
    paired_HDP = tensor.unflatten(0, (heads, 2, -1)).transpose(1, 2)
    return paired_HDP.reshape(tensor.shape)


def _compute_rope_divisors(model: Any) -> torch.Tensor:
    config = model.config
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    powers = torch.arange(0, head_dim, 2, dtype=torch.float32) / head_dim
    return config.rope_parameters["rope_theta"] ** -powers / model.model.rotary_emb.inv_freq.float().cpu()
