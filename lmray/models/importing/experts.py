"""Converts an adapter with factors for each expert, as `transformers` 4 saved it, to PEFT's stacked layout."""

from __future__ import annotations

import json
import re
import shutil
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from peft import PeftConfig, get_peft_model
from safetensors import safe_open
from safetensors.torch import load_file

from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.models.experts import find_expert_layers
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.source import check_readable
from lmray.models.lora_delta import CONFIG, WEIGHTS
from lmray.models.peft_internals import convert_keys
from lmray.models.tensors import save_tensors
from lmray.store.storage.files import build_once, folder_digests, sha256_json, write_json

if TYPE_CHECKING:
    from transformers import PreTrainedModel

VERSION = "stacked-1"
"""Cache subfolder; bump the number when the content of entries changes."""
_PER_EXPERT = re.compile(r"\.experts\.\d+\.\w+\.lora_")


def stack_expert_factors(adapter: Path, base: Path) -> Path:
    """A folder with the adapter in the layout of the model in `base`; usually `adapter` itself. Raises ArtifactError
    if PEFT cannot convert it."""
    check_readable(adapter / WEIGHTS)
    with safe_open(adapter / WEIGHTS, framework="pt") as file:
        if not any(map(_PER_EXPERT.search, file.keys())):
            return adapter
    model = load_empty_model(base)
    if not any(layer.weights for layer in find_expert_layers(model)):
        return adapter

    def write(folder: Path) -> None:
        try:
            config, tensors = _convert(adapter, model)
        except (ValueError, TypeError, LookupError, RuntimeError) as error:
            found = f"has factors for single experts that `peft` cannot stack: {str(error).splitlines()[0][:300]}"
            raise ArtifactError(f"adapter in {adapter}", found, hint="merge it, and add the full model") from None
        ignore = shutil.ignore_patterns(CONFIG, WEIGHTS)
        shutil.copytree(adapter, folder, dirs_exist_ok=True, copy_function=shutil.copyfile, ignore=ignore)
        save_tensors(tensors, folder / WEIGHTS)
        write_json(folder / CONFIG, config)

    key = sha256_json([folder_digests(adapter), (base / "config.json").read_text(encoding="utf-8")])
    return build_once(cache_root() / "adapters" / VERSION / key, write)


def _convert(adapter: Path, model: PreTrainedModel) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """The config and the weights, as PEFT converts them on loading."""
    with warnings.catch_warnings(action="ignore"), torch.device("meta"):
        attached: Any = get_peft_model(model, PeftConfig.from_pretrained(str(adapter)))
    config = attached.active_peft_config
    tensors = convert_keys(attached, config, load_file(adapter / WEIGHTS))
    fields = {
        name: getattr(config, name) for name in ("target_modules", "target_parameters", "rank_pattern", "alpha_pattern")
    }
    fields = {name: sorted(value) if isinstance(value, set) else value for name, value in fields.items()}
    saved = json.loads((adapter / CONFIG).read_bytes())
    return saved | fields, {name: tensor.contiguous() for name, tensor in tensors.items()}
