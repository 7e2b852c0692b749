"""Checks a model against the engine `llama_cpp`, and prepares its servers."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import torch
from gguf import GGUFWriter

from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, ConfigError
from lmray.inference.engines._llama_cpp.start import LlamaLaunch
from lmray.inference.engines._llama_cpp.vocabulary import get_character
from lmray.inference.engines.base import Capabilities, check_length, get_model_folder, get_vocab_size
from lmray.models.architectures import get_architecture, list_model_types
from lmray.models.exporting.gguf_adapter import convert_adapter, describe_gguf_base
from lmray.models.exporting.gguf_writer import (
    K_QUANT_TYPES,
    check_rope,
    find_shape_problem,
    get_context_length,
    write_weights,
)
from lmray.models.exporting.llama_cpp import QUANTIZE, SERVER, find_program
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.source import find_model
from lmray.store.storage.files import build_once, sha256_file, sha256_json

if TYPE_CHECKING:
    from lmray.models.types import HFModel

_NATIVE_HINT = "use `engine: {name: native}`"

CACHE_FOLDER = "gguf-1"
"""Bump the number when the conversion changes."""
FILE_NAME = "model.gguf"
logger = get_logger(__name__)


class LlamaCppOptions(Protocol):
    """What this module reads of the `LlamaCpp` config. Importing the config itself would make a cycle."""

    max_batch_size: int
    max_adapters: int
    max_length: int
    programs: str | None
    arguments: tuple[str, ...]
    start_timeout_s: float
    read_timeout_s: float

    @property
    def gguf_type(self) -> str: ...


def check(engine: LlamaCppOptions, model: HFModel, adapters: Mapping[str, Path]) -> None:
    """`EngineConfig.check` for the `LlamaCpp` config `engine`."""
    check_model(engine, model, adapters)
    _find_program(engine, SERVER)
    if engine.gguf_type in K_QUANT_TYPES:
        _find_program(engine, QUANTIZE)


def check_model(engine: LlamaCppOptions, model: HFModel, adapters: Mapping[str, Path]) -> None:
    """The part of `check` that does not depend on this node."""
    _check_convertible(model)
    check_length(model, engine.max_length)
    if (window := get_context_length(model.config)) < engine.max_length:
        problem = f"{engine.max_length} tokens exceed the model's sliding window, which its GGUF file does not apply"
        raise ConfigError("engine.max_length", problem, allowed=f"up to {window}", hint=f"lower it, or {_NATIVE_HINT}")
    for folder in adapters.values():
        convert_adapter(folder, model)


def prepare(engine: LlamaCppOptions, model: HFModel, *, stop_token_ids: tuple[int, ...], threads: int) -> LlamaLaunch:
    """`EngineConfig.prepare_launch` for the `LlamaCpp` config `engine`."""
    check(engine, model, {})
    file = build_model_file(get_model_folder(model), engine.gguf_type, programs=engine.programs)
    vocab_size = get_vocab_size(model)
    return LlamaLaunch(
        program=_find_program(engine, SERVER),
        file=file,
        options=tuple(_list_options(engine, threads)),
        threads=threads,
        model=describe_gguf_base(model),
        gguf_type=engine.gguf_type,
        stop_token_ids=stop_token_ids,
        capabilities=Capabilities(engine.max_batch_size, engine.max_adapters, engine.max_length, vocab_size),
        start_timeout_s=engine.start_timeout_s,
        read_timeout_s=engine.read_timeout_s,
    )


def _check_convertible(model: HFModel) -> None:
    config = model.config
    if not get_architecture(config.model_type).gguf:
        problem = f"`llama_cpp` needs the model as GGUF, and lmray cannot convert a `{config.model_type}`"
        raise ConfigError("engine.name", problem, allowed=", ".join(list_model_types("gguf")), hint=_NATIVE_HINT)
    if getattr(config, "quantization_config", None):
        hint = "use the model's unquantized weights"
        raise ConfigError("engine.name", "`llama_cpp` cannot convert a pre-quantized model to GGUF", hint=hint)
    if problem := find_shape_problem(config):
        raise ConfigError("engine.name", problem, hint=_NATIVE_HINT)
    try:
        check_rope(config, get_model_folder(model))
    except ArtifactError as error:
        raise ConfigError("engine.name", f"the model {error.found}", allowed=error.allowed, hint=_NATIVE_HINT) from None


def _find_program(engine: LlamaCppOptions, name: str) -> str:
    return find_program(name, folder=engine.programs, where="engine.programs")


def _list_options(engine: LlamaCppOptions, threads: int) -> list[str]:
    """The server's command-line options. Of repeated ones it takes the last, so `engine.arguments` override these."""
    options = ["--threads", str(threads), "--parallel", str(engine.max_batch_size), "--kv-unified"]
    options += ["--ctx-size", str(engine.max_batch_size * engine.max_length)]
    options += ["--cache-ram", "0"]  # its prompt cache outside the slots ignores adapters and cache salts
    options += ["--no-webui", "--no-slots", "--offline", "--log-verbosity", "2"]
    options += ["--no-jinja", "--chat-template", "chatml"]  # unused: lmray applies the chat template
    if engine.gguf_type == "f32":
        options += ["--cache-type-k", "f32", "--cache-type-v", "f32", "--flash-attn", "off"]
    if not torch.cuda.device_count():
        options += ["--device", "none", "--fit", "off"]  # Vulkan would find GPUs that Ray gave to others
    return [*options, *engine.arguments]


# The GGUF file of the base model that `llama-server` runs, built once per machine.
#
# The engine exchanges token ids with the server, so the file has a placeholder vocabulary: one character per token, and
# no special tokens. With the real one, the server would drop tokens that end inside a UTF-8 character from its stream,
# and stop at tokens whose text it takes for an end. It also lets any tokenizer through, and makes a set of allowed
# tokens a character class of a grammar.


def build_model_file(folder: Path, type: str, *, programs: str | None = None) -> Path:
    """The cached GGUF file of the model in `folder`, with matrices of `type`. Concurrent callers build it once. Raises
    as `write_weights`."""
    digest = sha256_json(
        [find_model(str(fetch_weights(folder).absolute())).digest, sha256_file(folder / "config.json")]
    )

    def build(target: Path) -> None:
        logger.info("converting %s to GGUF (%s) for llama.cpp", folder, type)
        target.mkdir()
        write_weights(folder, target / FILE_NAME, type=type, add_metadata=_add_vocabulary, programs=programs)

    return build_once(cache_root() / "models" / CACHE_FOLDER / f"{digest[:32]}-{type}", build) / FILE_NAME


def _add_vocabulary(writer: GGUFWriter, vocab_size: int) -> None:
    writer.add_tokenizer_model("rwkv")  # the one kind with literal token texts and without default special tokens
    writer.add_token_list([get_character(token_id) for token_id in range(vocab_size)])
