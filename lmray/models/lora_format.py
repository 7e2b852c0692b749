"""PEFT's format of a LoRA adapter: its files, its weights' names and its scales. Imports neither torch nor peft."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

CONFIG = "adapter_config.json"
WEIGHTS = "adapter_model.safetensors"
PREFIX = "base_model.model."
"""PEFT's prefix of adapted layer names."""
FACTOR = re.compile(re.escape(PREFIX) + r"(?P<layer>.+)\.lora_(?P<side>[AB])\.weight")


def find_pattern_key(patterns: Iterable[str], name: str) -> str:
    """The first key of a `rank_pattern` or `alpha_pattern` that PEFT applies to the layer `name`; else `name`."""
    return next((pattern for pattern in patterns if re.match(rf"(.*\.)?({pattern})$", name)), name)


def get_scale(layer: str, rank: int, config: Mapping[str, Any]) -> float:
    alpha_pattern = config.get("alpha_pattern") or {}
    alpha = alpha_pattern.get(find_pattern_key(alpha_pattern, layer), config["lora_alpha"])
    return alpha / (math.sqrt(rank) if config.get("use_rslora") else rank)
