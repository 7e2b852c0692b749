"""An adapter merged into its base: a whole model, for plain `from_pretrained`."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from safetensors import SafetensorError, safe_open

from lmray.errors import ArtifactError
from lmray.metrics.progress_state import Progress, untold
from lmray.models.loading.load import load_config, load_model, load_tokenizer
from lmray.models.loading.progress import merging, reading, writing
from lmray.models.merge_in_memory import merged
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling
from lmray.resources.hardware import is_out_of_memory

WEIGHTS = "adapter_model.safetensors"
IN_A_LAYER = re.compile(r"\.\d+\.")
"""In the name of a weight, the number of its decoder layer."""
PRUNING = "pruning.json"
"""Lies beside the weights of a pruned model, and of what it is merged into."""


def changes_tied_ends(base: Path, adapter: Path) -> bool:
    """Whether the adapter in folder `adapter` changes embedding or head of the model in folder `base`, where both
    are one."""
    if not getattr(load_config(base).get_text_config(), "tie_word_embeddings", False):
        return False
    try:
        with safe_open(adapter / WEIGHTS, framework="pt") as file:
            return any(IN_A_LAYER.search(name) is None for name in file.keys())  # noqa: SIM118
    except (SafetensorError, OSError):  # told when it is merged
        return False


def write_merged(
    base: Path,
    adapter: Path | None,
    target: Path,
    *,
    dtype: str = "auto",
    rope_scaling: RopeScaling | None = None,
    trust_remote_code: bool = False,
    progress: Progress = untold,
) -> None:
    """Writes the model in folder `base`, its positions scaled as the adapter was trained with, with the adapter in
    folder `adapter` (None: as it is) to folder `target`.

    Merged in float32 and rounded once to `dtype` (`float32`, `bfloat16`; `auto`: the base's own). The tokenizer is the
    adapter's, where one lies beside it; the record of a pruning stays beside the weights. Raises ArtifactError for an
    adapter that is no change of the weights, does not fit the base, or holds numbers that are none.
    """
    with quiet():
        with reading(progress):
            model: Any = load_model(base, "float32", trust_remote_code=trust_remote_code, rope_scaling=rope_scaling)
        if adapter is not None:
            model = _merged(model, adapter, progress)
        config = load_config(base, trust_remote_code=trust_remote_code)
        model.to((config.dtype or torch.float32) if dtype == "auto" else getattr(torch, dtype))
        with writing(target, sum(one.nbytes for one in model.parameters()), progress):
            model.save_pretrained(target)
        has_tokenizer = adapter is not None and (adapter / "tokenizer_config.json").is_file()
        tokenizer_from = adapter if has_tokenizer and adapter is not None else base
        load_tokenizer(tokenizer_from, chat=False, trust_remote_code=trust_remote_code).save_pretrained(target)
    if (base / PRUNING).is_file():
        shutil.copy(base / PRUNING, target)


def _merged(model: Any, adapter: Path, progress: Progress) -> Any:
    try:
        attached = PeftModel.from_pretrained(model, str(adapter), torch_device="cpu")
        if not attached.active_peft_config.is_prompt_learning:
            with merging(attached, progress):
                return merged(attached)
    except (SafetensorError, ValueError, TypeError, KeyError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise
        first = (str(error).strip().splitlines() or [type(error).__name__])[0]
        hint = "train it again, or serve another version"
        raise ArtifactError(str(adapter), f"cannot be merged: {first[:200]}", hint=hint) from None
    found = "cannot be merged: its virtual tokens are no weights of the model"
    raise ArtifactError(str(adapter), found, hint="`--format peft` exports it as it is")
