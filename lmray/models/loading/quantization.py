"""4-bit and 8-bit quantization of frozen weights for adapter training (QLoRA), via `bitsandbytes`.

`nf4`: 4-bit NormalFloat in blocks of 64, with double quantization (Dettmers et al., "QLoRA", arXiv 2305.14314, section
3). `int8`: one scale per row, with outlier activations multiplied in 16 bits (Dettmers et al., "LLM.int8()", arXiv
2208.07339). Embeddings, norms, the output head, stacked experts, the vision tower and the projector are not quantized;
norms always compute in float32.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers import BitsAndBytesConfig, PreTrainedModel

from lmray.common.libraries import import_bitsandbytes, is_installed
from lmray.errors import ConfigError
from lmray.models.kinds import Reranker, find_parts, get_model_kind
from lmray.models.loading.hub_models import list_shards, read_headers
from lmray.models.loading.weight_files import choose_stored_dtypes
from lmray.models.quiet import quiet

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from lmray.models.types import HFModel

NF4_BLOCK_SIZE = 64
"""Weights that share one scale in NF4."""
DEQUANTIZED_METHODS = ("mxfp4", "fp8")
"""Quantization methods that are dequantized on loading: their kernels have no backward pass, and come from the Hub."""
NF4_BLOCKS_PER_SCALE = 256
"""Blocks whose scales share one second-level scale."""


def make_quantization_config(
    quantization: str, dtype: str, config: PreTrainedConfig | None = None
) -> BitsAndBytesConfig:
    """The quantization config for the model of `config`, which computes in `dtype`. Raises ConfigError without
    `bitsandbytes`."""
    check_bitsandbytes()
    import_bitsandbytes()
    # It warns on every matmul that inputs are cast, which is how LLM.int8() works.
    logging.getLogger("bitsandbytes.autograd._functions").setLevel(logging.ERROR)
    skipped = None if config is None else _list_skipped_modules(config)
    if quantization == "int8":
        return BitsAndBytesConfig(load_in_8bit=True, llm_int8_skip_modules=skipped)
    return BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=getattr(torch, dtype),
        llm_int8_skip_modules=skipped,
    )


def _list_skipped_modules(config: PreTrainedConfig) -> list[str] | None:
    """The modules of a multimodal model or a reranker that are not quantized. None: the default, the last layer."""
    kind = get_model_kind(config)
    if isinstance(kind, Reranker):  # its head may have several layers, which `modules_to_save` trains in full
        return ["classifier", "pre_classifier", "head", "score"]
    if not kind.takes_images:
        return None
    with quiet(), torch.device("meta"):
        model = kind.auto_class.from_config(deepcopy(config))
    head = [name for name, module in model.named_modules() if module is model.get_output_embeddings()]
    return [*head, *kind.find_parts(model).non_language]


def flatten_int8_inputs(model: torch.nn.Module) -> None:
    """Lets 8-bit layers take inputs with four dimensions, as latent attention has them. `bitsandbytes` takes three."""
    for module in model.modules():
        if type(module).__name__ == "Linear8bitLt":
            module.forward = partial(_forward_flattened, module.forward)


def _forward_flattened(forward: Callable[[torch.Tensor], torch.Tensor], inputs: torch.Tensor) -> torch.Tensor:
    if inputs.dim() <= 3:
        return forward(inputs)
    outputs = forward(inputs.flatten(0, -2))
    return outputs.unflatten(0, inputs.shape[:-1])


def disable_int8_autocast(model: torch.nn.Module) -> None:
    """Runs 8-bit layers without autocast on a CPU. Without AVX-512, `bitsandbytes` multiplies their integers as floats.
    Autocast would round those sums to 16 bits, and they exceed the range of float16."""
    for module in model.modules():
        if type(module).__name__ == "Linear8bitLt":
            module.forward = partial(_forward_without_autocast, module.forward)


def _forward_without_autocast(forward: Callable[[torch.Tensor], torch.Tensor], inputs: torch.Tensor) -> torch.Tensor:
    with torch.autocast("cpu", enabled=False):
        return forward(inputs)


def keep_int8_scales(model: torch.nn.Module) -> None:
    """Lets DoRA run on 8-bit layers on a CPU. There `peft` replaces a weight by a copy whenever it reads it, and the
    layer would then overwrite its scales with those of the copy, which has none."""
    for module in model.modules():
        if type(module).__name__ == "Linear8bitLt":
            module.register_forward_pre_hook(_restore_int8_scales)


def _restore_int8_scales(layer: Any, _inputs: object) -> None:
    if layer.weight.CB is not None and layer.weight.SCB is None:
        layer.weight.SCB = layer.state.SCB


def disable_cpu_repacking(model: torch.nn.Module) -> None:
    """Stops `bitsandbytes` from repacking 4-bit weights. On CPUs with AVX512-BF16 it would do so permanently in eval
    mode, after which they compute in bfloat16 and block gradients."""
    for module in model.modules():
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False  # type: ignore[assignment]


def check_bitsandbytes(where: str = "model.quantization") -> None:
    if not is_installed("bitsandbytes"):
        found = "needs the library `bitsandbytes`, which is not installed where the job runs"
        raise ConfigError(where, found, hint="pip install 'lmray[quant]'")


def check_compressed_tensors(where: str) -> None:
    if not is_installed("compressed_tensors"):
        found = "needs the library `compressed-tensors`, which is not installed where the job runs"
        raise ConfigError(where, found, hint="pip install 'lmray[quant]'")


def is_compressed(config: PreTrainedConfig) -> bool:
    """Whether the weights are stored in the compressed-tensors format. `load_model` dequantizes them, to evaluate."""
    return get_stored_settings(config).get("quant_method") == "compressed-tensors"


def check_not_prequantized(
    config: PreTrainedConfig,
    folder: Path,
    *,
    where: str = "model.source",
    setting: str = "model.quantization",
    quantization: str | None = None,
) -> None:
    """Raises ConfigError for pre-quantized weights that stay quantized: the planner would misjudge their size, and most
    have no backward pass. Also for those that are dequantized, if `quantization` asks to quantize them again."""
    settings = get_stored_settings(config)
    bnb_type = get_bnb_type(config)
    method = f"bitsandbytes {bnb_type}" if bnb_type else settings.get("quant_method", "unknown")
    is_dequantized = method in DEQUANTIZED_METHODS or (bnb_type is not None and not _has_bnb_experts(folder))
    if is_dequantized and quantization not in (None, bnb_type):
        found = f"the weights in {folder} are pre-quantized ({method}), and cannot be quantized again to {quantization}"
        raise ConfigError(setting, found, hint=f"with `{setting}: null` they are dequantized on loading")
    if bnb_type:
        check_bitsandbytes(where)
    if not settings or is_dequantized:
        return
    found = f"the weights in {folder} are pre-quantized ({method}{', with routed experts' if bnb_type else ''})"
    hint = f"use the original model; `{setting}: nf4` quantizes it during loading"
    raise ConfigError(where, found, hint=f"{hint}; `engine: vllm` serves it as it is")


def get_bnb_type(config: PreTrainedConfig) -> str | None:
    """`nf4` or `fp4`, if the weights are stored in bitsandbytes' 4 bits."""
    settings = get_stored_settings(config)
    is_4bit = settings.get("quant_method") == "bitsandbytes" and settings.get("load_in_4bit")
    return settings.get("bnb_4bit_quant_type", "fp4") if is_4bit else None


def _has_bnb_experts(folder: Path) -> bool:
    """`transformers` stacks the experts' matrices on loading, which it cannot do with packed ones."""
    headers = read_headers(Path(folder), list_shards(Path(folder))).values()
    return any(".experts." in key and key.endswith(".absmax") for tensors in headers for key in tensors)


def keep_stored_quantization(config: PreTrainedConfig, dtype: str) -> None:
    """Makes `from_pretrained` load the 4-bit weights of `config` as they are, to compute in `dtype`."""
    import_bitsandbytes()
    config.quantization_config = get_stored_settings(config) | {"bnb_4bit_compute_dtype": dtype}


def cast_unpacked_weights(model: PreTrainedModel, dtype: str) -> None:
    """Casts the weights of a 4-bit checkpoint that are not packed, such as embeddings and norms, as those of any other
    model are cast on loading. `from_pretrained` leaves them in their stored dtype."""
    dtypes = choose_stored_dtypes(model, getattr(torch, dtype))
    for name, weight in model.named_parameters():
        # The dtype does not tell packed weights apart: checkpoints for FSDP pack them into floats.
        if not hasattr(weight, "quant_state"):
            weight.data = weight.data.to(dtypes[name])


def request_dequantization(config: PreTrainedConfig) -> None:
    """Makes `from_pretrained` dequantize the weights of `config`. By itself it does so only where it lacks kernels."""
    if (settings := get_stored_settings(config)).get("quant_method") in DEQUANTIZED_METHODS:
        config.quantization_config = {**settings, "dequantize": True}


def get_stored_settings(config: PreTrainedConfig) -> dict[str, Any]:
    inner = getattr(config.get_text_config(), "quantization_config", None)
    given = getattr(config, "quantization_config", None) or inner or {}
    return given if isinstance(given, dict) else given.to_dict()


def check_quantizable(model: PreTrainedModel, quantization: str) -> None:
    """Raises ConfigError if `model`, which may be on the meta device, cannot be quantized here."""
    check_bitsandbytes()
    count_saved_bytes(model, quantization, get_embedding_ids(model))


def get_embedding_ids(model: HFModel) -> set[int]:
    embeddings = (model.get_input_embeddings(), model.get_output_embeddings())
    return {id(embedding.weight) for embedding in embeddings if embedding is not None}


def list_quantized_layers(model: torch.nn.Module, embeddings: Collection[int]) -> dict[str, torch.nn.Linear]:
    """The linear layers of the language model, without those whose weight's id is in `embeddings`, and those that
    `transformers` leaves unquantized: their models may cast activations to the dtype of their weights."""
    parts = find_parts(model)
    linear = {name: module for name, module in model.named_modules() if isinstance(module, torch.nn.Linear)}
    inner = {name: module for name, module in linear.items() if id(module.weight) not in embeddings}
    language = {name: module for name, module in inner.items() if parts.find_part(name) == "language"}
    return {name: module for name, module in language.items() if not _is_kept_unquantized(model, name)}


def _is_kept_unquantized(model: torch.nn.Module, name: str) -> bool:
    """Whether `model` exempts its module `name`. As in the quantizers of `transformers`, a pattern matches the end of
    the name, or, as a regular expression, its first components. `_keep_in_fp32_modules_strict` exempts nothing."""
    patterns = getattr(model, "_keep_in_fp32_modules", None) or ()
    return any(name.endswith(key) or re.match(rf"(?:{key})(?:(?<=\.)|\.|$)", name) for key in patterns)


def count_saved_bytes(model: torch.nn.Module, quantization: str, embeddings: Collection[int]) -> int:
    """Bytes that quantization saves. `embeddings`: ids of the input and output embedding weights, which are skipped.
    Raises ConfigError if a layer's input size is not a multiple of the NF4 block size."""
    saved = 0
    for name, module in list_quantized_layers(model, embeddings).items():
        if quantization == "nf4" and module.in_features % NF4_BLOCK_SIZE:
            found = f"`nf4` has blocks of {NF4_BLOCK_SIZE} weights, and `{name}` has {module.in_features} inputs"
            raise ConfigError("model.quantization", found, allowed="int8, null")
        saved += module.weight.nbytes - _count_quantized_bytes(module, quantization)
    return saved


def _count_quantized_bytes(linear: torch.nn.Linear, quantization: str) -> int:
    count = linear.weight.numel()
    if quantization == "int8":
        return count + 4 * linear.out_features
    blocks = count // NF4_BLOCK_SIZE
    return count // 2 + blocks + 4 * -(-blocks // NF4_BLOCKS_PER_SCALE)
