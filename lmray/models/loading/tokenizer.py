"""Loads a model folder's tokenizer. Imports no torch, so that an endpoint's gateway runs without it."""

from __future__ import annotations

from pathlib import Path

import transformers
from transformers import PreTrainedTokenizerBase

from lmray.errors import ArtifactError
from lmray.models.chat import CHAT_METADATA_FILE, PARSES_SPECIAL_TOKENS
from lmray.models.quiet import quiet
from lmray.models.transformers_internals import CHAT_TEMPLATE_FILE, LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE
from lmray.models.vision.processor import ImageProcessor, set_image_processor
from lmray.store.storage.files import read_json

CALL_MARK = "{# lmray: the call of this export #}"
"""Begins the first line of an export's chat template, which applies the model's call in other tools."""


def load_tokenizer(
    folder: Path, *, chat: bool = True, trust_remote_code: bool = False, class_name: str | None = None
) -> PreTrainedTokenizerBase:
    """`class_name`: from `get_tokenizer_class_name`; without it `AutoTokenizer` picks the class, and imports torch.
    Raises ArtifactError if the tokenizer is missing or, with `chat`, has no chat template."""
    with quiet():
        try:
            tokenizer = getattr(transformers, class_name or "AutoTokenizer").from_pretrained(
                folder, local_files_only=True, trust_remote_code=trust_remote_code
            )
        except Exception as error:  # a corrupt file can raise anything
            raise make_load_error(folder, error) from None
    set_image_processor(tokenizer, ImageProcessor.find(folder, trust_remote_code=trust_remote_code))
    if (folder / LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE).is_file() and not (folder / CHAT_TEMPLATE_FILE).is_file():
        legacy = read_json(folder / LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE, hint="download the model again")
        tokenizer.chat_template = legacy["chat_template"]  # the processor's, which alone may know images
    # lmray applies a call itself, and a job that trains on an export must not inherit that export's call.
    if isinstance(templates := tokenizer.chat_template, dict):
        tokenizer.chat_template = {name: remove_call_line(text) for name, text in templates.items()}
    elif templates:
        tokenizer.chat_template = remove_call_line(templates)
    metadata = folder / CHAT_METADATA_FILE
    if metadata.is_file() and not read_json(metadata, hint=f"remove {folder}").get("split_special_tokens", True):
        setattr(tokenizer, PARSES_SPECIAL_TOKENS, True)
    if chat and not tokenizer.chat_template:
        hint = "set `model.chat_template: chatml_eos`, another that `lmray show templates` lists, or a `.jinja` file"
        raise ArtifactError(f"tokenizer in {folder}", "has no chat template, like most base models", hint=hint)
    return tokenizer


def remove_call_line(template: str) -> str:
    return template.partition("\n")[2] if template.startswith(CALL_MARK) else template


def get_tokenizer_class_name(tokenizer: PreTrainedTokenizerBase) -> str | None:
    """The name under which `transformers` exports the class of `tokenizer`; None if it does not."""
    name = type(tokenizer).__name__
    return name if getattr(transformers, name, None) is type(tokenizer) else None


def has_template(folder: Path, *, trust_remote_code: bool = False) -> bool:
    """Whether there is a chat template. May load the tokenizer, which takes half a second or raises ArtifactError."""
    template_file = folder / CHAT_TEMPLATE_FILE
    if template_file.is_file() and template_file.stat().st_size:
        return True
    return bool(load_tokenizer(folder, chat=False, trust_remote_code=trust_remote_code).chat_template)


def has_thinking_switch(folder: Path, *, trust_remote_code: bool = False) -> bool:
    """Whether the chat template reads `enable_thinking`, as that of Qwen3 does, and no job's
    `model.chat_template_kwargs` have been saved in it as that variable's default. Raises like `load_tokenizer`."""
    template = str(load_tokenizer(folder, chat=False, trust_remote_code=trust_remote_code).chat_template)
    return "enable_thinking" in template and "{%- set enable_thinking = enable_thinking if " not in template


def make_load_error(folder: Path, error: Exception) -> ArtifactError:
    if "trust_remote_code" in str(error):
        hint = (
            "only if you trust its authors: `model.trust_remote_code: true` in a job runs it on every worker; "
            "`lmray artifacts export`, `chat` and `evaluate` take `--trust-remote-code`, "
            "and a pipeline's `export` step `trust_remote_code: true`"
        )
        return ArtifactError(f"model folder {folder}", "needs its own Python code (remote code)", hint=hint)
    found = f"cannot be loaded: {(str(error).strip().splitlines() or [type(error).__name__])[0][:200]}"
    return ArtifactError(f"model folder {folder}", found, hint="download or convert it again")
