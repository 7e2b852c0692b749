"""A narrow copy of a model, with random weights.

It keeps the layers, the size of a head and the vocabulary, because a config, a tokenizer and a job refer to those in
many ways. Sizes are recognized by their usual names. A config that is inconsistent afterwards fails to build or to run.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import psutil
import torch

from lmray.common.units import human_count
from lmray.errors import CapacityError
from lmray.models.loading.load import load_config, load_empty_model, make_model
from lmray.models.pooling.spec import PoolingTask
from lmray.scheduling.resources.hardware import read_total_memory
from lmray.store.storage.files import write_json

MAX_PARAMETERS = 100 * 10**6
BYTES_PER_PARAMETER = 32
"""Weights, gradients and Adam's moments in float32, and a checkpoint's copy of them."""
COPIED_FILES = (
    "*token*",
    "*vocab*",
    "merges.txt",
    "*.model",
    "chat_template.*",
    "*config*.json",
    "modules.json",
    "*.py",
)
"""The files of tokenizer, processor, pooling and remote code."""

HIDDEN_SIZES = (
    "hidden_size",
    "n_embd",
    "d_model",
    "out_hidden_size",
    "word_embedding_dimension",
    "embedding_dimension",
)
EXPERT_SIZES = ("moe_intermediate_size", "shared_expert_intermediate_size", "moe_shared_expert_intermediate_size")
LATENT_SIZES = ("kv_lora_rank", "q_lora_rank")
MLP_SIZES = ("intermediate_size", "intermediate_size_mlp", "n_inner", "ffn_dim")
HEAD_COUNTS = ("num_attention_heads", "num_key_value_heads", "num_global_key_value_heads", "num_heads", "n_head")
RECURRENT_HEAD_COUNTS = ("linear_num_key_heads", "linear_num_value_heads", "mamba_num_heads")
EXPERT_COUNTS = ("num_experts", "num_local_experts", "n_routed_experts")
GROUP_COUNTS = ("n_group", "n_groups", "topk_group")


def write_small_model(
    source: Path, target: Path, *, width: int, trust_remote_code: bool, pooling: PoolingTask | None
) -> None:
    """Writes the model of `source` with a hidden size of `width`, and reads none of its weights. Raises CapacityError
    if the model is still large, and whatever `transformers` raises for its config."""
    config = load_config(source, trust_remote_code=trust_remote_code, pooling=pooling)
    for path in source.glob("*Pooling/config.json"):
        write_json(target / path.relative_to(source), shrink_config(json.loads(path.read_bytes()), width))
    write_json(target / "config.json", shrink_config(json.loads(config.to_json_string(use_diff=False)), width))
    for pattern in COPIED_FILES:
        for path in source.glob(pattern):
            if path.is_file() and not (target / path.name).exists():
                shutil.copyfile(path, target / path.name)

    count = load_empty_model(target, trust_remote_code=trust_remote_code, pooling=pooling).num_parameters()
    spare_bytes = min(psutil.virtual_memory().available, read_total_memory() // 2)
    if count > min(MAX_PARAMETERS, spare_bytes // BYTES_PER_PARAMETER):
        raise CapacityError("the small model", f"still has {human_count(count)} parameters, too many to train here")

    torch.manual_seed(width)
    config = load_config(target, trust_remote_code=trust_remote_code, pooling=pooling)
    make_model(config, "float32", trust_remote_code=trust_remote_code).save_pretrained(target)
    if (source / "generation_config.json").is_file():  # saving has replaced it with the defaults
        shutil.copyfile(source / "generation_config.json", target / "generation_config.json")


def shrink_config(config: dict[str, Any], width: int) -> dict[str, Any]:
    """The JSON `config`, unquantized, with no size above what suits `width`; so too the configs of its parts."""
    limits = {
        **dict.fromkeys((*HIDDEN_SIZES, *EXPERT_SIZES, *LATENT_SIZES), width),
        **dict.fromkeys(MLP_SIZES, 4 * width),
        **dict.fromkeys(HEAD_COUNTS, max(2, width // (config.get("head_dim") or width))),
        **dict.fromkeys((*RECURRENT_HEAD_COUNTS, *EXPERT_COUNTS), 4),
        "num_experts_per_tok": 2,
        **dict.fromkeys(GROUP_COUNTS, 1),
    }
    rope = config.get("rope_parameters") or {}
    if not config.get("head_dim") and any(isinstance(value, list) for value in rope.values()):
        # These lists depend on the size of a head, which this config derives from its hidden size.
        limits["hidden_size"] = 2 * config["hidden_size"] // config["num_attention_heads"]

    small = dict(config)
    small.pop("quantization_config", None)
    for name, value in small.items():
        if isinstance(value, dict):
            small[name] = shrink_config(value, width)
        elif name in limits and isinstance(value, int):
            small[name] = min(value, limits[name])
    return small
