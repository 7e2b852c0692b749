"""Loads a model folder with plain `transformers`, frozen in eval mode: safetensors only, and code that lies beside them
only where the job says so."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from transformers import (
    MODEL_FOR_CAUSAL_LM_MAPPING,
    MODEL_FOR_MASKED_LM_MAPPING,
    AutoConfig,
    AutoModelForCausalLM,
    AutoTokenizer,
    GenerationConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)
from transformers.utils.hub import CHAT_TEMPLATE_FILE

from lmray.errors import ArtifactError, ConfigError
from lmray.models.chat import FACTS, PARSES_SPECIAL_TOKENS
from lmray.models.hetero import HeteroConfig, is_hetero
from lmray.models.kernels.packing_support import FLASH, INSTALL_FLASH
from lmray.models.loading.hub import cached_id
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.quantization import check_unquantised, keep_layout, quantization_config
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling
from lmray.models.rope_by_example import follow_examples
from lmray.resources.hardware import is_out_of_memory
from lmray.storage.files import read_json


def load_model(
    folder: Path,
    dtype: str,
    *,
    quantization: str | None = None,
    device: str = "cpu",
    attn_implementation: str | None = None,
    trust_remote_code: bool = False,
    rope_scaling: RopeScaling | None = None,
) -> PreTrainedModel:
    """The causal language model in `folder` with weights of `dtype` (`float32`, `bfloat16`) on `device`, its positions
    scaled where asked for; with `quantization` (`nf4`, `int8`) its linear layers are quantised. On a GPU each weight is
    read from its file straight to there: main memory never holds the model. Missing weights of a Hub model are
    downloaded first.

    Raises ArtifactError for weights or a config that cannot be read, or that need code which is not trusted, and
    ConfigError for positions that cannot be scaled, weights that were saved quantised, and an attention that is not to
    be had here.
    """
    config = load_config(folder, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling)
    check_unquantised(config, folder)
    fetch_weights(Path(folder))
    more: dict[str, Any] = {"device_map": {"": device}} if quantization or device != "cpu" else {}
    if quantization:
        more["quantization_config"] = quantization_config(quantization, dtype)
    with quiet():
        try:
            model = AutoModelForCausalLM.from_pretrained(
                folder,
                config=config,
                dtype=getattr(torch, dtype),
                attn_implementation=attn_implementation,
                use_safetensors=True,
                local_files_only=True,
                trust_remote_code=trust_remote_code,
                use_kernels=False,  # else, on GPUs, it runs code from the hub in place of its own
                **more,
            ).eval()
        except (SafetensorError, OSError, ValueError, KeyError, RuntimeError, ImportError) as error:
            if is_out_of_memory(error):
                raise
            if attn_implementation == FLASH and "flash" in str(error).lower():  # its kernels are found by now, or not
                raise _no_attention(attn_implementation, error) from None
            raise unreadable(folder, error) from None
    keep_layout(model)
    follow_examples(model)
    return model


def load_config(folder: Path, *, trust_remote_code: bool = False, rope_scaling: RopeScaling | None = None) -> Any:
    """The model's config, its positions scaled where asked for. Raises ArtifactError where it cannot be read, needs
    code that is not trusted, or is of a classifier, and ConfigError for positions that cannot be scaled."""
    how: Any = {"local_files_only": True}
    with quiet():
        try:
            if is_hetero(folder):
                config: Any = HeteroConfig.from_pretrained(folder, **how)
            else:
                config = AutoConfig.from_pretrained(folder, trust_remote_code=trust_remote_code, **how)
        except Exception as error:  # whatever a spoilt file leads the library to
            raise unreadable(folder, error) from None
        if is_classifier(config):
            found = "holds a model that scores texts and answers nothing"
            hint = "it can be a reward: `rewards: [{name: model, source: ...}]`"
            raise ArtifactError(f"model folder {folder}", found, allowed="a causal language model", hint=hint)
        _check_causal(config, folder)
        if rope_scaling is not None:
            rope_scaling.apply(config)
    return config


def _check_causal(config: Any, folder: Path) -> None:
    is_own_code = not type(config).__module__.startswith("transformers.")
    if is_own_code or "AutoModelForCausalLM" in (getattr(config, "auto_map", None) or {}):
        return
    if getattr(config, "is_encoder_decoder", False):
        kind = "an encoder-decoder model"
    elif type(config) in MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False):
        kind = "an encoder"
    elif type(config) not in MODEL_FOR_CAUSAL_LM_MAPPING:
        kind = "a multimodal model" if hasattr(config, "vision_config") else "no causal language model"
    else:
        return
    found = f"is {kind} (`{config.model_type}`), and lmray works with decoder-only causal language models"
    where = f"model `{repo}`" if (repo := cached_id(folder)) else f"model folder {folder}"
    raise ArtifactError(where, found, hint="take a model like Llama, Qwen, Mistral or SmolLM2")


def is_classifier(config: Any) -> bool:
    """Whether a model of `config` was saved as a sequence classifier."""
    return any(name.endswith("ForSequenceClassification") for name in getattr(config, "architectures", None) or ())


def load_empty_model(
    folder: Path, *, dtype: str = "auto", trust_remote_code: bool = False, rope_scaling: RopeScaling | None = None
) -> PreTrainedModel:
    """The model in `folder` without its weights (device `meta`), of `dtype` or, for `auto`, of its config's, its
    positions scaled where asked for. Raises ArtifactError for a config that is none, ConfigError for positions that
    cannot be scaled."""
    more: Any = {} if dtype == "auto" else {"dtype": getattr(torch, dtype)}
    try:
        with quiet(), torch.device("meta"):
            config = load_config(folder, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling)
            model = AutoModelForCausalLM.from_config(config, trust_remote_code=trust_remote_code, **more)
    except (OSError, ValueError, KeyError) as error:
        first = (str(error).strip().splitlines() or [type(error).__name__])[0]
        raise ArtifactError(f"model folder {folder}", f"is no causal language model: {first[:200]}") from None
    if ends := stop_token_ids_in(folder):
        model.generation_config.eos_token_id = list(ends)
    return model


def make_model(
    config: Any, dtype: str, *, attn_implementation: str | None = None, trust_remote_code: bool = False
) -> Any:
    """A model of `config` with weights of `dtype`, not read from anywhere. Raises ConfigError where it has no such
    attention, or positions that cannot be scaled."""
    try:
        model = AutoModelForCausalLM.from_config(
            config,
            dtype=getattr(torch, dtype),
            attn_implementation=attn_implementation,
            trust_remote_code=trust_remote_code,
        )
    except (ValueError, ImportError) as error:
        if attn_implementation is None:
            raise
        raise _no_attention(attn_implementation, error) from None
    follow_examples(model)
    return model


def _no_attention(name: str, error: Exception) -> ConfigError:
    found = f"`{name}` cannot be used: {(str(error).strip().splitlines() or [type(error).__name__])[0][:200]}"
    hint = "`auto` takes what fits the model" + (f"; `{INSTALL_FLASH}` on the workers brings this" * (name == FLASH))
    return ConfigError("model.attn_implementation", found, hint=hint)


def load_tokenizer(folder: Path, *, chat: bool = True, trust_remote_code: bool = False) -> PreTrainedTokenizerBase:
    """The tokenizer in `folder`. Raises ArtifactError where it is missing or, unless `chat` is off, has no chat
    template."""
    with quiet():
        try:
            tokenizer = AutoTokenizer.from_pretrained(
                folder, local_files_only=True, trust_remote_code=trust_remote_code
            )
        except Exception as error:  # whatever a spoilt file leads the library to
            raise unreadable(folder, error) from None
    if (folder / FACTS).is_file() and not read_json(folder / FACTS, hint=f"remove {folder}").get(
        "split_special_tokens", True
    ):
        setattr(tokenizer, PARSES_SPECIAL_TOKENS, True)
    if chat and not tokenizer.chat_template:
        hint = "set `model.chat_template: chatml`, or another that `lmray show templates` lists, or a `.jinja` file"
        raise ArtifactError(f"tokenizer in {folder}", "has no chat template, as base models do", hint=hint)
    return tokenizer


def has_template(folder: Path, *, trust_remote_code: bool = False) -> bool:
    """Whether the tokenizer in `folder` has a chat template. Raises ArtifactError where that takes reading it, which
    costs half a second, and it cannot be read."""
    written = folder / CHAT_TEMPLATE_FILE
    if written.is_file() and written.stat().st_size:
        return True
    return bool(load_tokenizer(folder, chat=False, trust_remote_code=trust_remote_code).chat_template)


def embedding_rows(folder: Path, *, trust_remote_code: bool = False) -> int:
    """Rows of the embedding of the model in `folder`, from its config: ids are below. Raises ArtifactError, also where
    it is no language model."""
    config = load_config(folder, trust_remote_code=trust_remote_code).get_text_config()
    if not hasattr(config, "vocab_size"):
        found = f"holds a `{config.model_type}`, which has no vocabulary"
        raise ArtifactError(f"model folder {folder}", found, allowed="a causal language model")
    return config.vocab_size


def stop_token_ids_in(folder: Path) -> tuple[int, ...]:
    """Ids that the generation config in `folder` says end an answer; none where there is none. Raises ArtifactError
    where it cannot be read: an answer might never end."""
    if not (folder / "generation_config.json").is_file():
        return ()
    try:
        config = GenerationConfig.from_pretrained(folder, local_files_only=True)
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise unreadable(folder, error) from None
    ids = config.eos_token_id
    return tuple(ids) if isinstance(ids, list) else () if ids is None else (ids,)


def stop_token_ids(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> tuple[int, ...]:
    """Ids that end an answer: those of the generation config, and the tokenizer's end of turn."""
    found: set[int] = set()
    for source in (getattr(model, "generation_config", None), tokenizer):
        ids = getattr(source, "eos_token_id", None)
        found.update(ids if isinstance(ids, (list, tuple)) else [ids] if ids is not None else [])
    return tuple(sorted(found))


def pad_token_id(tokenizer: PreTrainedTokenizerBase) -> int:
    """The id that fills rows up; any will do where the tokenizer names none, for no loss is taken on it."""
    found = tokenizer.pad_token_id
    return found if isinstance(found, int) else 0


def unreadable(folder: Path, error: Exception) -> ArtifactError:
    """What is raised for a model in `folder` that cannot be read."""
    if "trust_remote_code" in str(error):
        hint = "`model.trust_remote_code: true` runs it on every worker; set it only where you trust its authors"
        return ArtifactError(f"model folder {folder}", "needs Python code that lies beside its weights", hint=hint)
    lines = str(error).strip().splitlines() or [type(error).__name__]
    return ArtifactError(
        f"model folder {folder}", f"cannot be loaded: {lines[0][:200]}", hint="download or convert it again"
    )
