"""Loads a model folder with stock `transformers`, in eval mode: safetensors only, remote code only if trusted."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors import SafetensorError
from transformers import (
    MODEL_FOR_MASKED_LM_MAPPING,
    AutoConfig,
    GenerationConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from lmray.errors import ArtifactError, ConfigError
from lmray.models.hetero import HeteroConfig, is_hetero
from lmray.models.kernels.masked_sdpa import guard_sdpa
from lmray.models.kernels.packing_support import FLASH, INSTALL_FLASH
from lmray.models.kernels.recurrent import isolate_recurrent_layers
from lmray.models.kinds import get_model_kind
from lmray.models.loading.hub import parse_cached_repo_id
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.quantization import (
    cast_unpacked_weights,
    check_compressed_tensors,
    check_not_prequantized,
    disable_cpu_repacking,
    disable_int8_autocast,
    flatten_int8_inputs,
    get_bnb_type,
    is_compressed,
    keep_int8_scales,
    keep_stored_quantization,
    make_quantization_config,
    request_dequantization,
)
from lmray.models.loading.tokenizer import has_template as has_template
from lmray.models.loading.tokenizer import load_tokenizer as load_tokenizer
from lmray.models.loading.tokenizer import make_load_error
from lmray.models.pooling.spec import CONFIG_KEY, PoolingTask, find_pooling_task, get_pooling_task
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling
from lmray.models.rope_by_example import enable_per_example_rope
from lmray.models.vision.processor import get_image_processor
from lmray.scheduling.resources.hardware import is_out_of_memory

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

guard_sdpa()  # after the imports, one of which registers the function that it wraps


def load_model(
    folder: Path,
    dtype: str,
    *,
    quantization: str | None = None,
    device: str = "cpu",
    attn_implementation: str | None = None,
    trust_remote_code: bool = False,
    rope_scaling: RopeScaling | None = None,
    pooling: PoolingTask | None = None,
    keep_compressed: bool = False,
) -> PreTrainedModel:
    """Loads the model in `folder` in `dtype` (`float32`, `bfloat16`) onto `device`, with optional RoPE scaling and
    `quantization` (`nf4`, `int8`) of its linear layers. On a GPU, weights are loaded straight from the files, so host
    memory never holds the model. Missing weights of a Hub model are downloaded first. With `keep_compressed`, weights
    in the compressed-tensors format stay so, and the caller has to decompress them.

    Raises ArtifactError for unreadable weights or config and for untrusted remote code, and ConfigError for unsupported
    RoPE scaling, pre-quantized weights, or an unavailable attention implementation.
    """
    config = load_config(folder, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling, pooling=pooling)
    decompresses = is_compressed(config) and not quantization
    if decompresses:
        check_compressed_tensors("model.source")
    else:
        check_not_prequantized(config, folder, quantization=quantization)
    request_dequantization(config)

    # The download comes after the checks, so that a model that is refused costs none.
    fetch_weights(Path(folder))

    # Weights that bitsandbytes stored in 4 bits load as they are, and are dequantized below unless asked for.
    is_stored_bnb = get_bnb_type(config) is not None
    kwargs: dict[str, Any] = {}
    if quantization or is_stored_bnb or device != "cpu":
        kwargs["device_map"] = {"": device}  # the empty name is the whole model
    if is_stored_bnb:
        keep_stored_quantization(config, dtype)
    elif quantization:
        kwargs["quantization_config"] = make_quantization_config(quantization, dtype, config)
    model = _load_pretrained(
        folder, config, dtype, attn_implementation=attn_implementation, trust_remote_code=trust_remote_code, **kwargs
    )

    disable_cpu_repacking(model)
    if quantization == "int8":
        flatten_int8_inputs(model)
    if quantization == "int8" and device == "cpu":
        keep_int8_scales(model)
        disable_int8_autocast(model)
    if decompresses and keep_compressed:
        model.hf_quantizer.compressor.remove_decompression_hook(model)
    elif decompresses:  # the hook of compressed-tensors does so only in the outermost forward pass
        model.hf_quantizer.compressor.decompress_model(model)
    if is_stored_bnb and not quantization:
        model = model.dequantize().eval()
    if is_stored_bnb:
        cast_unpacked_weights(model, dtype)
    return _prepare(model, trust_remote_code=trust_remote_code)


def _load_pretrained(
    folder: Path,
    config: PreTrainedConfig,
    dtype: str,
    *,
    attn_implementation: str | None,
    trust_remote_code: bool,
    **kwargs: object,
) -> Any:
    """Calls `from_pretrained` with `kwargs`, and turns its errors into ArtifactError or ConfigError."""
    with quiet():
        try:
            model = get_model_kind(config).auto_class.from_pretrained(
                folder,
                config=config,
                dtype=getattr(torch, dtype),
                attn_implementation=attn_implementation,
                use_safetensors=True,  # loading a pickle could run code
                local_files_only=True,
                trust_remote_code=trust_remote_code,
                use_kernels=False,  # otherwise, on GPUs, it runs kernels from the Hub in place of its own code
                **kwargs,
            )
            return model.eval()
        except (SafetensorError, OSError, ValueError, KeyError, RuntimeError, ImportError) as error:
            if is_out_of_memory(error):  # a RuntimeError too, but no fault of the files
                raise
            if attn_implementation == FLASH and "flash" in str(error).lower():  # its kernels are resolved on load
                raise _make_attention_error(attn_implementation, error) from None
            raise make_load_error(folder, error) from None


def _prepare(model: PreTrainedModel, *, trust_remote_code: bool) -> Any:
    """Makes `dynamic` RoPE and recurrent layers per-example, and lets the model's kind adapt it, all in place."""
    enable_per_example_rope(model)
    isolate_recurrent_layers(model)
    get_model_kind(model.config).prepare(model, trust_remote_code=trust_remote_code)
    return model


def load_config(
    folder: Path,
    *,
    trust_remote_code: bool = False,
    rope_scaling: RopeScaling | None = None,
    pooling: PoolingTask | None = None,
) -> Any:
    """The model's config, with optional RoPE scaling. Raises ArtifactError if it is unreadable, needs untrusted code
    or, without `pooling`, describes a model that does not generate; and ConfigError for unsupported RoPE scaling."""
    config = load_any_config(folder, trust_remote_code=trust_remote_code)
    with quiet():
        # An embedder or a reranker need not generate, so the checks below do not apply to it.
        if pooling is not None:
            setattr(config, CONFIG_KEY, pooling)
            return config

        if is_classifier(config):
            found = "contains a sequence classifier, which cannot generate text"
            hint = (
                "use it as a reward model: `rewards: [{name: model, source: ...}]`; a reranker takes `engine: pooling`"
            )
            raise ArtifactError(f"model folder {folder}", found, allowed="a causal language model", hint=hint)
        _check_causal(config, folder)

        if rope_scaling is not None:
            rope_scaling.apply(config)
    return config


def load_any_config(folder: Path, *, trust_remote_code: bool = False) -> PreTrainedConfig:
    """The config of a model of any task. Raises ArtifactError if it is unreadable or needs untrusted code."""
    with quiet():
        try:
            if is_hetero(folder):  # a pruned model whose layers differ in width
                return HeteroConfig.from_pretrained(folder, local_files_only=True)
            return AutoConfig.from_pretrained(folder, trust_remote_code=trust_remote_code, local_files_only=True)
        except Exception as error:  # a corrupt file can raise anything
            raise make_load_error(folder, error) from None


def _check_causal(config: PreTrainedConfig, folder: Path) -> None:
    """Raises ArtifactError, which says what the model is instead, unless `config` is a causal language model's."""
    # The tables of `transformers` say nothing about a model that brings its own code.
    has_own_code = not type(config).__module__.startswith("transformers.")
    auto_map = getattr(config, "auto_map", None) or {}
    if has_own_code or "AutoModelForCausalLM" in auto_map:
        return

    if get_pooling_task(config):
        kind = "an embedder"
    elif getattr(config, "is_encoder_decoder", False):
        kind = "an encoder-decoder model"
    elif type(config) in MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False):
        kind = "an encoder"
    elif not get_model_kind(config).supports(config):
        kind = "not a causal language model"
    else:
        return

    repo = parse_cached_repo_id(folder)
    where = f"model `{repo}`" if repo else f"model folder {folder}"
    if find_pooling_task(folder):
        hint = "it takes `method: embed`, `engine: pooling` or `vllm`, and the task `retrieval`"
        raise ArtifactError(where, "is an embedder, which generates no text", hint=hint)
    found = (
        f"is {kind} (`{config.model_type}`), and lmray works with decoder-only language models, with or without images"
    )
    raise ArtifactError(where, found, hint="use a model such as Llama, Qwen, Mistral or SmolLM2")


def is_classifier(config: PreTrainedConfig) -> bool:
    """Whether a model of `config` was saved as a sequence classifier."""
    architectures = getattr(config, "architectures", None) or ()
    return any(name.endswith("ForSequenceClassification") for name in architectures)


def load_empty_model(
    folder: Path,
    *,
    dtype: str = "auto",
    trust_remote_code: bool = False,
    rope_scaling: RopeScaling | None = None,
    pooling: PoolingTask | None = None,
) -> PreTrainedModel:
    """The model on the meta device, in `dtype` (`auto`: the config's), with optional RoPE scaling. Raises ArtifactError
    for an invalid config, ConfigError for unsupported RoPE scaling."""
    kwargs: Any = {} if dtype == "auto" else {"dtype": getattr(torch, dtype)}
    try:
        with quiet(), torch.device("meta"):
            config = load_config(
                folder, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling, pooling=pooling
            )
            model = get_model_kind(config).auto_class.from_config(config, trust_remote_code=trust_remote_code, **kwargs)
    except (OSError, ValueError, KeyError) as error:
        found = f"is not a causal language model: {_summarize_error(error)}"
        raise ArtifactError(f"model folder {folder}", found) from None

    # Unlike `from_pretrained`, `from_config` does not read generation_config.json.
    if pooling is None:
        stop_ids = read_stop_token_ids(folder)
        if stop_ids:
            model.generation_config.eos_token_id = list(stop_ids)

    get_model_kind(config).prepare(model, trust_remote_code=trust_remote_code)
    return model


def make_model(
    config: PreTrainedConfig, dtype: str, *, attn_implementation: str | None = None, trust_remote_code: bool = False
) -> Any:
    """Builds a model without loading weights. Raises ConfigError for unsupported attention or RoPE scaling."""
    try:
        model = get_model_kind(config).auto_class.from_config(
            config,
            dtype=getattr(torch, dtype),
            attn_implementation=attn_implementation,
            trust_remote_code=trust_remote_code,
        )
    except (ValueError, ImportError) as error:
        if attn_implementation is None:
            raise
        raise _make_attention_error(attn_implementation, error) from None
    return _prepare(model, trust_remote_code=trust_remote_code)


def _make_attention_error(name: str, error: Exception) -> ConfigError:
    hint = "`auto` selects a supported one"
    if name == FLASH:
        hint += f"; or run `{INSTALL_FLASH}` on the workers"
    return ConfigError("model.attn_implementation", f"`{name}` cannot be used: {_summarize_error(error)}", hint=hint)


def _summarize_error(error: Exception) -> str:
    """The start of the first line of a library's error message, or the error's type if it has no message."""
    lines = str(error).strip().splitlines() or [type(error).__name__]
    return lines[0][:200]


def save_tokenizer(tokenizer: PreTrainedTokenizerBase, folder: Path) -> None:
    """Saves `tokenizer` into `folder`, with its chat template and its model's processor, if there is one."""
    tokenizer.save_pretrained(folder)
    processor = get_image_processor(tokenizer)
    if processor is not None:
        processor.save(folder)


def read_vocab_size(folder: Path, *, trust_remote_code: bool = False) -> int:
    """The config's vocabulary size. Raises ArtifactError if it is unreadable or not a language model's."""
    config = load_config(folder, trust_remote_code=trust_remote_code).get_text_config()
    if not hasattr(config, "vocab_size"):
        found = f"contains a `{config.model_type}`, which has no vocabulary"
        raise ArtifactError(f"model folder {folder}", found, allowed="a causal language model")
    return config.vocab_size


def read_stop_token_ids(folder: Path) -> tuple[int, ...]:
    """The generation config's EOS ids, if any. Raises ArtifactError if it is unreadable: generation might not stop."""
    if not (folder / "generation_config.json").is_file():
        return ()
    try:
        config = GenerationConfig.from_pretrained(folder, local_files_only=True)
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise make_load_error(folder, error) from None

    ids = config.eos_token_id
    if ids is None:
        return ()
    return tuple(ids) if isinstance(ids, list) else (ids,)


def get_stop_token_ids(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> tuple[int, ...]:
    """Ids that end a completion: the EOS ids of the generation config and of the tokenizer."""
    stop_ids: set[int] = set()
    for source in (getattr(model, "generation_config", None), tokenizer):
        ids = getattr(source, "eos_token_id", None)
        if isinstance(ids, (list, tuple)):
            stop_ids.update(ids)
        elif ids is not None:
            stop_ids.add(ids)
    return tuple(sorted(stop_ids))


def get_pad_token_id(tokenizer: PreTrainedTokenizerBase) -> int:
    """The padding token id; 0 if the tokenizer has none, since padding is excluded from the loss."""
    token_id = tokenizer.pad_token_id
    return token_id if isinstance(token_id, int) else 0
