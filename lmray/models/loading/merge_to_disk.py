"""Merges an adapter into its base model and saves a full model for `from_pretrained`."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from safetensors import SafetensorError, safe_open

from lmray.errors import ArtifactError
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.loading.adapter_keys import match_adapter_keys
from lmray.models.loading.load import load_config, load_model, load_tokenizer, save_tokenizer
from lmray.models.loading.progress import track_loading, track_merging, track_writing
from lmray.models.merge_in_memory import merge_and_verify
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling
from lmray.models.vision.processor import ImageProcessor
from lmray.resources.hardware import is_out_of_memory

WEIGHTS = "adapter_model.safetensors"
LAYER_INDEX = re.compile(r"\.\d+\.")
PRUNING_FILE = "pruning.json"
"""The pruning record, stored with a pruned model's weights and copied to models merged from it."""


def changes_tied_embeddings(base: Path, adapter: Path) -> bool:
    """Whether the adapter changes the input or output embedding of a base model that ties them."""
    if not getattr(load_config(base).get_text_config(), "tie_word_embeddings", False):
        return False
    try:
        with safe_open(adapter / WEIGHTS, framework="pt") as file:
            return any(LAYER_INDEX.search(name) is None for name in file.keys())  # noqa: SIM118
    except (SafetensorError, OSError):  # reported by the merge
        return False


def write_merged(
    base: Path,
    adapter: Path | None,
    target: Path,
    *,
    dtype: str = "auto",
    rope_scaling: RopeScaling | None = None,
    trust_remote_code: bool = False,
    progress: ProgressCallback = ignore_progress,
) -> None:
    """Writes the model in `base`, with `rope_scaling` and with `adapter` merged in (None: no adapter), to `target`.

    Merges in float32 and casts once to `dtype` (`float32`, `bfloat16`; `auto`: the base model's). Uses the adapter's
    tokenizer if it has one, and copies the pruning record. Raises ArtifactError if the adapter is not mergeable, does
    not match the base model, or contains NaN or infinity.
    """
    with quiet():
        with track_loading(progress):
            model: Any = load_model(base, "float32", trust_remote_code=trust_remote_code, rope_scaling=rope_scaling)
        if adapter is not None:
            model = _attach_and_merge(model, adapter, progress)
        config = load_config(base, trust_remote_code=trust_remote_code)
        model.to((config.dtype or torch.float32) if dtype == "auto" else getattr(torch, dtype))
        with track_writing(target, sum(parameter.nbytes for parameter in model.parameters()), progress):
            model.save_pretrained(target)
        tokenizer_from = adapter if adapter is not None and (adapter / "tokenizer_config.json").is_file() else base
        save_tokenizer(load_tokenizer(tokenizer_from, chat=False, trust_remote_code=trust_remote_code), target)
    if processor := ImageProcessor.find(base):  # an imported adapter may have a tokenizer only
        processor.save(target)
    if (base / PRUNING_FILE).is_file():
        shutil.copy(base / PRUNING_FILE, target)


def _attach_and_merge(model: Any, adapter: Path, progress: ProgressCallback) -> Any:
    try:
        attached = PeftModel.from_pretrained(model, str(match_adapter_keys(adapter, model)), torch_device="cpu")
        if not attached.active_peft_config.is_prompt_learning:
            with track_merging(attached, progress):
                return merge_and_verify(attached)
    except (SafetensorError, ValueError, TypeError, KeyError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise
        first = (str(error).strip().splitlines() or [type(error).__name__])[0]
        hint = "train it again, or serve another version"
        raise ArtifactError(str(adapter), f"cannot be merged: {first[:200]}", hint=hint) from None
    found = "cannot be merged: its virtual tokens are not weights of the model"
    raise ArtifactError(str(adapter), found, hint="`--format peft` exports it unmerged")
