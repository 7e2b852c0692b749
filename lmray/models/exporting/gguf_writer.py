"""Converts a model folder to a GGUF file, for llama.cpp and tools built on it.

Keys and tensor names follow the GGUF specification, via the `gguf` package. The `llama` architecture stores query and
key rows in the original Llama's order, where RoPE pairs adjacent dimensions; `transformers` pairs the two halves of a
head. Mistral is also written as `llama`. If its head count does not divide its hidden size, as after pruning,
`transformers` needs an explicit config to read the file back, since it assumes a Llama.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any

import gguf
import numpy as np
import torch
from gguf import GGMLQuantizationType, GGUFReader, GGUFValueType, GGUFWriter, LlamaFileType, SpecialVocab, TokenType
from gguf.quants import quant_shape_to_byte_shape, quantize

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.models.architectures import get_architecture, list_model_types
from lmray.models.exporting.llama_cpp import QUANTIZE, find_program, quantize_file
from lmray.models.gguf_layout import make_name_map, reorder_rows
from lmray.models.loading.lazy_model import LazyModel, load_lazy_model, split_rows
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.unloaded_weights import find_unloaded_weights
from lmray.models.transformers_internals import GGUF_PRE_TOKENIZER_SPLITS
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedTokenizerBase

ROPE_TYPES = ("default", "linear", "llama3", "yarn")
"""Values of `rope_type` that GGUF can express."""
_HF_HINT = "`--format hf` exports it"
logger = get_logger(__name__)
PRE_TOKENIZER_NAMES = {regex: name for name, regex in reversed(GGUF_PRE_TOKENIZER_SPLITS.items())}
"""GGUF's pre-tokenizer names, by split regex."""


@dataclass(frozen=True)
class GgufTypes:
    """Storage types of a GGUF file's matrices; 1-D tensors are always float32."""

    matrix: GGMLQuantizationType
    file: LlamaFileType
    fallback: GGMLQuantizationType
    """The type of matrices whose row length is not a multiple of the quantization block."""


_F16 = GGMLQuantizationType.F16
TENSOR_TYPES = {
    "f32": GgufTypes(GGMLQuantizationType.F32, LlamaFileType.ALL_F32, GGMLQuantizationType.F32),
    "f16": GgufTypes(_F16, LlamaFileType.MOSTLY_F16, _F16),
    "bf16": GgufTypes(GGMLQuantizationType.BF16, LlamaFileType.MOSTLY_BF16, GGMLQuantizationType.BF16),
    "q8_0": GgufTypes(GGMLQuantizationType.Q8_0, LlamaFileType.MOSTLY_Q8_0, _F16),
}
K_QUANT_TYPES = ("q4_k_m",)
"""Types that only `llama-quantize` writes."""
TYPE_BY_DTYPE = {torch.float32: "f32", torch.float16: "f16", torch.bfloat16: "bf16"}


def write_gguf(
    folder: Path, target: Path, *, type: str, name: str, progress: ProgressCallback = ignore_progress
) -> None:
    """Writes the model in `folder` to the file `target`, with matrices of `type` (`auto`: their own dtype). Raises
    ArtifactError for an unsupported architecture, RoPE scaling or tokenizer, and CapacityError if `type` needs
    `llama-quantize` and there is none."""

    def add_metadata(writer: GGUFWriter, vocab_size: int) -> None:
        writer.add_name(name)
        add_vocabulary(writer, folder, rows=vocab_size)

    write_weights(folder, target, type=type, add_metadata=add_metadata, progress=progress)


def write_weights(
    folder: Path,
    target: Path,
    *,
    type: str,
    add_metadata: Callable[[GGUFWriter, int], None],
    programs: str | None = None,
    progress: ProgressCallback = ignore_progress,
) -> None:
    """`write_gguf` with the vocabulary left to `add_metadata`, which gets its size. `programs`: the folder of
    `llama-quantize`, if it is not on `PATH`."""
    model_type = check_architecture(folder)
    if type in K_QUANT_TYPES:
        program = find_program(QUANTIZE, folder=programs)
        unquantized = target.with_suffix(".unquantized")
        try:
            write_weights(folder, unquantized, type="auto", add_metadata=add_metadata, progress=progress)
            progress("quantizing", 0, 1)
            quantize_file(program, unquantized, target, type)
            progress("quantizing", 1, 1)
        finally:
            unquantized.unlink(missing_ok=True)
        return
    lazy = load_lazy_model(folder, read_weights_dtype(folder), progress=progress)
    model = lazy.model
    writer = GGUFWriter(target, str(get_architecture(model_type).gguf))
    types = TENSOR_TYPES[TYPE_BY_DTYPE[model.dtype] if type == "auto" else type]
    if problem := find_shape_problem(model.config):
        logger.warning(problem)
    _add_hyperparameters(writer, model.config, folder)
    writer.add_file_type(types.file)
    writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    add_metadata(writer, model.config.vocab_size)
    write_tensors(writer, list(_rename_tensors(lazy)), types, progress, read=lazy.read)
    find_unloaded_weights(model).drop("a GGUF file has no place for them").warn()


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


def _add_hyperparameters(writer: GGUFWriter, config: PreTrainedConfig, folder: Path) -> None:
    heads = config.num_attention_heads
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // heads
    writer.add_context_length(get_context_length(config))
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


def check_rope(config: PreTrainedConfig, folder: Path) -> None:
    """Raises ArtifactError if GGUF cannot express the RoPE scaling of `config`."""
    rope = config.rope_parameters
    architecture = get_architecture(config.model_type).gguf
    kind = rope["rope_type"]
    allowed = [name for name in ROPE_TYPES if name != "llama3" or architecture == "llama"]
    custom = [key for key in ("attention_factor", "mscale", "mscale_all_dim") if rope.get(key) is not None]
    custom += ["truncate"] if rope.get("truncate") is False else []
    if kind not in allowed or custom:
        with_custom = f" with `{custom[0]}`" if custom else ""
        found = f"has RoPE scaling `{kind}`{with_custom}, which cannot be written as GGUF"
        raise ArtifactError(f"model folder {folder}", found, allowed=", ".join(allowed), hint=_HF_HINT)


def find_shape_problem(config: PreTrainedConfig) -> str | None:
    """Why llama.cpp would not load the GGUF file of a model of `config`, as after pruning; None if it would."""
    width = config.num_attention_heads * (getattr(config, "head_dim", None) or 0)
    if config.model_type != "qwen2" or width in (0, config.hidden_size):
        return None
    return f"llama.cpp loads a `qwen2` only if its heads add up to its hidden size {config.hidden_size}, not {width}"


def get_context_length(config: PreTrainedConfig) -> int:
    """The context length in GGUF: at most the sliding window, within which it has no effect."""
    return min(
        config.max_position_embeddings, getattr(config, "sliding_window", None) or config.max_position_embeddings
    )


def _add_rope_scaling(writer: GGUFWriter, config: PreTrainedConfig, folder: Path) -> None:
    check_rope(config, folder)
    rope = config.rope_parameters
    kind = rope["rope_type"]
    if kind in ("linear", "yarn"):
        writer.add_rope_scaling_type(gguf.RopeScalingType(kind))
        writer.add_rope_scaling_factor(rope["factor"])
    if kind == "yarn":
        original = rope.get("original_max_position_embeddings") or config.max_position_embeddings
        writer.add_rope_scaling_orig_ctx_len(original)
        for key in ("beta_fast", "beta_slow"):
            if rope.get(key) is not None:
                getattr(writer, f"add_rope_scaling_yarn_{key}")(rope[key])


def write_tensors(
    writer: GGUFWriter,
    tensors: Sequence[tuple[str, torch.Tensor]],
    types: GgufTypes,
    progress: ProgressCallback = ignore_progress,
    *,
    read: Callable[[torch.Tensor], torch.Tensor] = torch.Tensor.detach,
) -> None:
    """Writes and closes the file. Gets the values of one tensor at a time from `read`, to bound memory."""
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
            writer.write_tensor_data(_quantize_in_chunks(read(tensor), _choose_type(tensor, types)))
        progress("writing tensors", len(tensors), len(tensors))
    finally:
        writer.close()


def replace_metadata(file: Path, values: Mapping[str, str | int | float]) -> None:
    """Gives the GGUF `file` the metadata `values`. The tensors follow the metadata, so they are copied."""
    reader = GGUFReader(file)
    copy = file.with_suffix(".rewritten")
    writer = GGUFWriter(copy, reader.fields[gguf.Keys.General.ARCHITECTURE].contents())
    for key, field in reader.fields.items():
        is_in_header = key == gguf.Keys.General.ARCHITECTURE or key.startswith("GGUF.")
        if not is_in_header and key not in values:
            writer.add_key_value(key, field.contents(), field.types[0], sub_type=field.types[-1])
    for key, value in values.items():
        writer.add_key_value(key, value, GGUFValueType.get_type(value))
    for tensor in reader.tensors:
        writer.add_tensor_info(tensor.name, tensor.data.shape, tensor.data.dtype, tensor.n_bytes, tensor.tensor_type)

    try:
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        for tensor in reader.tensors:
            HEARTBEAT.beat(f"copying {tensor.name}")
            writer.write_tensor_data(tensor.data)
    finally:
        writer.close()
    copy.replace(file)


def _quantize_in_chunks(tensor: torch.Tensor, type: GGMLQuantizationType) -> np.ndarray:
    return np.concatenate([quantize(rows.float().numpy(), type) for rows in split_rows(tensor)])


def _choose_type(tensor: torch.Tensor, types: GgufTypes) -> GGMLQuantizationType:
    if tensor.dim() == 1:
        return GGMLQuantizationType.F32
    block, _ = gguf.GGML_QUANT_SIZES[types.matrix]
    return types.matrix if tensor.shape[-1] % block == 0 else types.fallback


def _rename_tensors(lazy: LazyModel) -> Iterator[tuple[str, torch.Tensor]]:
    """Lazy weights in GGUF's layout under their GGUF names, in layer order; a tied output head is skipped."""
    model = lazy.model
    config = lazy.model.config
    names = make_name_map(lazy.model.config)

    def read(name: str, tensor: torch.Tensor) -> torch.Tensor:
        return reorder_rows(lazy.read(tensor).to(tensor.dtype), name.rpartition(".")[0], config).contiguous()

    if config.rope_parameters["rope_type"] == "llama3":
        yield "rope_freqs.weight", _compute_rope_divisors(model)
    for name, tensor in model.state_dict().items():
        if name == "lm_head.weight" and config.tie_word_embeddings:
            continue
        gguf_name = names.get_name(name, try_suffixes=(".weight", ".bias"))
        if gguf_name is None:
            raise ArtifactError(
                f"weights `{name}`", f"have no name in GGUF's `{get_architecture(config.model_type).gguf}`"
            )
        yield gguf_name, lazy.make_weight(tensor, partial(read, name, tensor))


def _compute_rope_divisors(model: Any) -> torch.Tensor:
    config = model.config
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    powers = torch.arange(0, head_dim, 2, dtype=torch.float32) / head_dim
    return config.rope_parameters["rope_theta"] ** -powers / model.model.rotary_emb.inv_freq.float().cpu()


def add_vocabulary(writer: GGUFWriter, folder: Path, *, rows: int) -> None:
    """Writes the tokenizer in `folder`, with special tokens and chat template, for an embedding of `rows` rows. Raises
    ArtifactError for other tokenizer types, and for a pre-tokenizer that GGUF has no name for."""
    tokenizer: Any = load_tokenizer(folder, chat=False)
    spec = check_tokenizer(tokenizer, folder)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(_name_pre_tokenizer(spec, folder))
    tokens, types = _list_tokens(tokenizer, rows)
    writer.add_token_list(tokens)
    writer.add_token_types(types)
    special = SpecialVocab(folder, load_merges=bool(spec["model"]["merges"]), n_vocab=rows)
    special.add_special_token.update(_detect_added_tokens(tokenizer))
    special.add_to_gguf(writer, quiet=True)
    writer.add_add_space_prefix(False)


def check_tokenizer(tokenizer: PreTrainedTokenizerBase, folder: Path) -> dict[str, Any]:
    """The `tokenizer.json` of `tokenizer`, which is from `folder`. Raises ArtifactError if GGUF cannot hold it."""
    if not hasattr(tokenizer, "backend_tokenizer"):
        found = f"is a `{type(tokenizer).__name__}`, which cannot be written as GGUF"
        raise ArtifactError(f"tokenizer in {folder}", found, allowed="byte-level BPE", hint=_HF_HINT)
    spec = json.loads(tokenizer.backend_tokenizer.to_str())
    model = spec["model"]
    if model["type"] != "BPE" or model.get("byte_fallback") or (spec.get("decoder") or {}).get("type") != "ByteLevel":
        found = f"is {model['type']} over characters, which cannot be written as GGUF"
        raise ArtifactError(f"tokenizer in {folder}", found, allowed="byte-level BPE", hint=_HF_HINT)
    _name_pre_tokenizer(spec, folder)
    return spec


def _list_tokens(tokenizer: PreTrainedTokenizerBase, rows: int) -> tuple[list[str], list[TokenType]]:
    """One token per embedding row; rows without a token are marked unused."""
    by_id = {index: token for token, index in tokenizer.get_vocab().items()}
    added = tokenizer.added_tokens_decoder
    tokens = []
    types = []
    for index in range(rows):
        tokens.append(by_id.get(index, f"[PAD{index}]"))
        if index in added:
            types.append(TokenType.CONTROL if added[index].special else TokenType.USER_DEFINED)
        else:
            types.append(TokenType.NORMAL if index in by_id else TokenType.UNUSED)
    return tokens, types


def _detect_added_tokens(tokenizer: PreTrainedTokenizerBase) -> dict[str, bool]:
    """Whether the tokenizer actually adds BOS and EOS when encoding."""
    with_special, plain = (tokenizer("a", add_special_tokens=on)["input_ids"] for on in (True, False))
    adds_tokens = len(with_special) > len(plain)
    return {
        "bos": adds_tokens and with_special[0] == tokenizer.bos_token_id,
        "eos": adds_tokens and with_special[-1] == tokenizer.eos_token_id,
    }


def _name_pre_tokenizer(spec: dict[str, Any], folder: Path) -> str:
    if not spec["model"]["merges"]:
        return "gpt-2"  # without merges, the pre-tokenizer makes no difference
    if spec.get("normalizer") not in (None, {"type": "NFC"}):
        raise _make_unsupported_error(folder, f"has a normalizer ({spec['normalizer']['type']})")
    split: dict[str, Any] = spec["pre_tokenizer"] or {"type": "nothing"}
    steps = split["pretokenizers"] if split["type"] == "Sequence" else [split]
    kinds = [step["type"] for step in steps]
    regexes = [step.get("pattern", {}).get("Regex") for step in steps if step["type"] == "Split"]
    if any(step.get("add_prefix_space") for step in steps):
        raise _make_unsupported_error(folder, "has a pre-tokenizer with `add_prefix_space`")
    if kinds == ["ByteLevel"] and steps[0]["use_regex"]:
        return "gpt-2"
    if kinds == ["Digits", "ByteLevel"] and steps[0]["individual_digits"] and steps[1]["use_regex"]:
        return "smollm"
    if kinds == ["Split", "ByteLevel"] and regexes[0] in PRE_TOKENIZER_NAMES and not steps[1]["use_regex"]:
        return PRE_TOKENIZER_NAMES[regexes[0]]
    raise _make_unsupported_error(folder, f"has a pre-tokenizer ({' and '.join(kinds)})")


def _make_unsupported_error(folder: Path, found: str) -> ArtifactError:
    allowed = "the pre-tokenizers " + ", ".join(sorted({"gpt-2", "smollm", *PRE_TOKENIZER_NAMES.values()}))
    return ArtifactError(f"tokenizer in {folder}", f"{found} that GGUF has no name for", allowed=allowed)
