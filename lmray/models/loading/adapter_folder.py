"""Reads an untrusted adapter folder: safetensors only, known settings only, shapes checked before loading.

PEFT's own loader would fall back to pickles and downloads; this one never does.
"""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import torch
from peft import LoraConfig
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError
from safetensors import SafetensorError, safe_open
from torch import nn

from lmray.errors import ArtifactError
from lmray.models.loading.adapter_keys import match_adapter_keys
from lmray.models.peft_internals import get_pattern_key

CONFIG = "adapter_config.json"
WEIGHTS = "adapter_model.safetensors"
MAX_RANK = 512
_USED = {
    "r", "lora_alpha", "target_modules", "exclude_modules", "rank_pattern", "alpha_pattern", "use_rslora",
    "fan_in_fan_out", "layers_to_transform", "layers_pattern", "target_parameters",
}  # fmt: skip
_TRAINING_ONLY = {
    "peft_type", "task_type", "auto_mapping", "base_model_name_or_path", "revision", "inference_mode",
    "init_lora_weights", "lora_dropout", "peft_version", "bias",
}  # fmt: skip
MERGE_HINT = "merge the adapter into the model instead"
_CHANGES_BASE = ("pissa", "olora", "corda", "loftq", "lora_ga")
"""LoRA initializations that also modify the base weights, so that the adapter alone is incomplete."""
_KEY = re.compile(r"base_model\.model\.(?P<module>.+)\.lora_(?P<side>[AB])\.weight")


def _check_regex(text: str) -> str:
    try:
        re.compile(text)
    except re.error as error:
        raise ValueError(f"{text!r} is not a regular expression: {error}") from None
    return text


_Regex = Annotated[str, AfterValidator(_check_regex)]
_Rank = Annotated[int, Field(ge=1, le=MAX_RANK)]


class _LoraSettings(BaseModel):
    """Settings that PEFT uses without validating them."""

    model_config = ConfigDict(strict=True, allow_inf_nan=False)
    lora_alpha: float = 8
    rank_pattern: dict[_Regex, _Rank] | None = None
    alpha_pattern: dict[_Regex, float] | None = None
    target_modules: _Regex | list[str] | None = None
    exclude_modules: _Regex | list[str] | None = None
    target_parameters: list[str] | None = None
    layers_pattern: _Regex | list[_Regex] | None = None
    layers_to_transform: int | list[int] | None = None


@dataclass(frozen=True)
class AdapterFolder:
    """A validated adapter: its PEFT config and its weights under PEFT's names."""

    path: Path
    """The folder to hand to other programs: the one that was read, or its copy with the model's weight names."""
    config: LoraConfig
    tensors: dict[str, torch.Tensor]


def read_adapter_folder(path: Path, base: nn.Module) -> AdapterFolder:
    """Reads the adapter in `path` and validates it against `base`. Raises ArtifactError on a mismatch."""
    config = _read_config(path / CONFIG)
    if hasattr(base, "config") and (matched := match_adapter_keys(path, base)) != path:
        path = matched
        config = _read_config(matched / CONFIG)
    weights = path / WEIGHTS
    if not weights.is_file():
        pickled = sorted(file.name for file in path.glob("*") if file.suffix in (".bin", ".pt", ".pth", ".pkl"))
        found = f"has no {WEIGHTS}" + (f", only {pickled[0]}, which may run code when loaded" if pickled else "")
        raise ArtifactError(str(path), found, hint="save it with `safe_serialization=True`")
    try:
        with safe_open(weights, framework="pt") as file:
            names = list(file.keys())
            shapes = {name: tuple(file.get_slice(name).get_shape()) for name in names}
            _check_shapes(weights, shapes, base, _find_parameter_shapes(base, config))
            tensors = {name: file.get_tensor(name) for name in names}
    except (SafetensorError, OSError) as error:
        raise ArtifactError(str(weights), f"is not a safetensors file: {error}", hint="export it again") from None
    for name, tensor in tensors.items():
        if not torch.isfinite(tensor).all():
            raise ArtifactError(str(weights), f"`{name}` contains NaN or infinity", hint="train it again")
    return AdapterFolder(path, config, tensors)


def _read_config(path: Path) -> LoraConfig:
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ArtifactError(str(path), f"cannot be read: {error}", hint="an adapter folder must contain it") from None
    if not isinstance(fields, dict) or fields.get("peft_type") != "LORA":
        peft_type = fields.get("peft_type") if isinstance(fields, dict) else fields
        raise ArtifactError(str(path), f"`peft_type` is {peft_type!r}", allowed="LORA", hint=MERGE_HINT)
    _check_settings(path, fields)
    used = {key: value for key, value in fields.items() if key in _USED}
    try:
        return LoraConfig(**used, inference_mode=True, task_type="CAUSAL_LM")
    except (TypeError, ValueError) as error:
        raise ArtifactError(str(path), f"is not a LoRA config: {error}") from None


def _check_settings(path: Path, fields: dict[str, Any]) -> None:
    if fields.get("trainable_token_indices"):
        hint = "serve it with `merged: true`, or use `artifact:NAME` as the model"
        raise ArtifactError(str(path), "trains its own tokens, which multi-LoRA serving does not support", hint=hint)
    defaults = LoraConfig().to_dict()
    for key, value in fields.items():
        if key not in _USED and key not in _TRAINING_ONLY and value and value != defaults.get(key):
            raise ArtifactError(str(path), f"uses `{key}`, which this engine does not support", hint=MERGE_HINT)
    if fields.get("bias", "none") != "none":
        raise ArtifactError(str(path), f"`bias` is {fields['bias']!r}", allowed="none")
    init = str(fields.get("init_lora_weights", True)).lower()
    if init.startswith(_CHANGES_BASE):
        found = f"`init_lora_weights` is {init!r}, which changed the base model's weights too"
        raise ArtifactError(str(path), found, allowed="true", hint=MERGE_HINT)
    rank = fields.get("r")
    if not isinstance(rank, int) or not 1 <= rank <= MAX_RANK:
        raise ArtifactError(str(path), f"`r` is {rank!r}", allowed=f"1 to {MAX_RANK}")
    try:
        _LoraSettings.model_validate(fields)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        raise ArtifactError(str(path), f"`{first['loc'][0]}`: {first['msg']}") from None


def _check_shapes(
    path: Path, shapes: dict[str, tuple[int, ...]], base: nn.Module, stacked: dict[str, tuple[int, int]]
) -> None:
    """Every tensor must have its shape in `stacked`, or be a LoRA factor of a linear layer of `base`: A is [rank, in],
    B is [out, rank]."""
    if not shapes:
        raise ArtifactError(str(path), "contains no weights")
    for name, expected in stacked.items():
        if shapes.get(name) != expected:
            found = f"`{name}` has shape {list(shapes[name])}" if name in shapes else f"lacks `{name}`"
            raise ArtifactError(str(path), found, allowed=str(list(expected)), hint="was it trained on another model?")
    for name, shape in shapes.items():
        if name in stacked:
            continue
        if (match := _KEY.fullmatch(name)) is None:
            raise ArtifactError(str(path), f"`{name}` is not a LoRA weight of a linear layer", hint=MERGE_HINT)
        if (sizes := _get_linear_sizes(base, match["module"])) is None:
            hint = "was it trained on another model?"
            raise ArtifactError(str(path), f"the model has no linear layer `{match['module']}`", hint=hint)
        side, width = (1, sizes[0]) if match["side"] == "A" else (0, sizes[1])
        if len(shape) != 2 or shape[side] != width or not 1 <= shape[1 - side] <= MAX_RANK:
            allowed = (f"[rank, {width}]" if match["side"] == "A" else f"[{width}, rank]") + f", rank up to {MAX_RANK}"
            raise ArtifactError(str(path), f"`{name}` has shape {list(shape)}", allowed=allowed)


def _find_parameter_shapes(base: nn.Module, config: LoraConfig) -> dict[str, tuple[int, int]]:
    """The factors of `target_parameters` by name. PEFT stacks the experts' factors along the rank, and wraps a module
    once for each of its matrices, the first one innermost."""
    targets = tuple(f".{target}" for target in config.target_parameters or ())
    if not targets:
        return {}

    ranks = config.rank_pattern or {}
    shapes: dict[str, tuple[int, int]] = {}
    for path, module in base.named_modules():
        name = path.replace(".base_layer", "")
        own = dict(module.named_parameters(recurse=False))
        matched = [key for key in own if f".{name}.{key}".endswith(targets) and own[key].dim() in (2, 3)]
        if "down_proj" in matched:  # the order of a module's parameters changes while PEFT runs it
            matched.sort(key=lambda key: key == "down_proj")
        for depth, key in enumerate(reversed(matched)):
            *experts, num_out, num_in = own[key].shape
            if experts and getattr(module, "is_transposed", False):
                num_out, num_in = num_in, num_out
            rank = ranks.get(get_pattern_key(list(ranks), f"{name}.{key}"), config.r) * math.prod(experts)
            stem = f"base_model.model.{name}{'.base_layer' * depth}"
            shapes |= {f"{stem}.lora_A.weight": (rank, num_in), f"{stem}.lora_B.weight": (num_out, rank)}
    return shapes


def _get_linear_sizes(base: nn.Module, name: str) -> tuple[int, int] | None:
    """(in, out) of the linear layer `name`, even if PEFT wraps it; None if there is no such layer."""
    try:
        module = base.get_submodule(name)
    except AttributeError:
        return None
    if hasattr(module, "in_features"):
        return int(module.in_features), int(module.out_features)  # type: ignore[arg-type]
    if type(module).__name__ == "Conv1D":  # GPT-2's linear layer, stored transposed
        num_in, num_out = module.weight.shape  # type: ignore[union-attr]
        return int(num_in), int(num_out)
    return None
