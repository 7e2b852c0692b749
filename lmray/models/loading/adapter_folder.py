"""Reads an untrusted adapter folder: safetensors only, known settings only, shapes checked before loading.

PEFT's own loader would fall back to pickles and downloads; this one never does. `read_adapter_folder` gives tensors
for a model in this process. `check_adapter_folder` makes its checks without torch, for a model in another process.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError
from safetensors import SafetensorError, safe_open

from lmray.errors import ArtifactError
from lmray.models.loading.adapter_keys import (
    MultimodalLayout,
    find_multimodal_layout,
    match_adapter_keys,
    match_adapter_to_layout,
)
from lmray.models.lora_format import CONFIG, WEIGHTS, find_pattern_key
from lmray.models.parts import ModelParts

if TYPE_CHECKING:
    import torch
    from peft import LoraConfig
    from torch import nn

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


class NeedsMergeError(ArtifactError):
    """An adapter that is more than LoRA factors of linear layers, so it works only when merged into its model."""


_CHANGES_BASE = ("pissa", "olora", "corda", "loftq", "lora_ga")
"""LoRA initializations that also modify the base weights, so that the adapter alone is incomplete."""
_NUMPY_DTYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2"}
"""By safetensors' names. NumPy has no bfloat16, whose bits are the upper half of a float32."""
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


@dataclass(frozen=True)
class ModuleMatrices:
    """A module's own parameters that `target_parameters` may name."""

    name: str
    shapes: dict[str, tuple[int, ...]]
    is_transposed: bool


@dataclass(frozen=True)
class BaseLayout:
    """What an adapter's checks need to know of its base model. It is unpickled without torch."""

    linear_sizes: dict[str, tuple[int, int]]
    matrices: tuple[ModuleMatrices, ...]
    parts: ModelParts
    multimodal: MultimodalLayout | None
    lora_defaults: dict[str, Any]
    """The settings that PEFT writes unasked."""


@dataclass(frozen=True)
class CheckedAdapter:
    """A validated adapter whose weights stay in its file."""

    path: Path
    """As in `AdapterFolder`."""
    config: dict[str, Any]
    """The settings of PEFT that matter for inference."""
    names: tuple[str, ...]

    def read_weights(self) -> Iterator[tuple[str, np.ndarray]]:
        """One weight at a time, in float32. safetensors itself reads bfloat16 only for torch."""
        with open(self.path / WEIGHTS, "rb") as file:
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
            data_offset = file.tell()
            for name in self.names:
                dtype = header[name]["dtype"]
                if dtype not in _NUMPY_DTYPES:
                    raise ArtifactError(file.name, f"`{name}` has the dtype {dtype}", allowed=", ".join(_NUMPY_DTYPES))

                start, end = header[name]["data_offsets"]
                file.seek(data_offset + start)
                values = np.frombuffer(file.read(end - start), _NUMPY_DTYPES[dtype])
                if dtype == "BF16":
                    values = (values.astype(np.uint32) << 16).view(np.float32)
                yield name, values.astype(np.float32, copy=False).reshape(header[name]["shape"])


def describe_base(base: nn.Module) -> BaseLayout:
    """The layout of `base`, which needs no weights."""
    from lmray.models.kinds import find_parts

    sizes = {name: _get_linear_sizes(base, name) for name, _ in base.named_modules(remove_duplicate=False)}
    return BaseLayout(
        linear_sizes={name: size for name, size in sizes.items() if size is not None},
        matrices=tuple(_list_matrices(base)),
        parts=find_parts(base),
        multimodal=find_multimodal_layout(base),
        lora_defaults=_get_lora_defaults(),
    )


def read_adapter_folder(path: Path, base: nn.Module) -> AdapterFolder:
    """Reads the adapter in `path` and validates it against `base`. Raises ArtifactError on a mismatch."""
    import torch
    from peft import LoraConfig

    defaults = _get_lora_defaults()
    settings = _read_config(path / CONFIG, defaults)
    if hasattr(base, "config") and (matched := match_adapter_keys(path, base)) != path:
        path = matched
        settings = _read_config(path / CONFIG, defaults)
    try:
        config = LoraConfig(**settings, inference_mode=True, task_type="CAUSAL_LM")
    except (TypeError, ValueError) as error:
        raise ArtifactError(str(path / CONFIG), f"is not a LoRA config: {error}") from None

    with _open_weights(path, "pt") as (file, shapes):
        stacked = _find_parameter_shapes(_list_matrices(base), settings)
        _check_shapes(path / WEIGHTS, shapes, partial(_get_linear_sizes, base), stacked)
        tensors = {name: file.get_tensor(name) for name in shapes}
    for name, tensor in tensors.items():
        if not torch.isfinite(tensor).all():
            raise _make_not_finite_error(path, name)
    return AdapterFolder(path, config, tensors)


def check_adapter_folder(path: Path, base: BaseLayout) -> CheckedAdapter:
    """Validates the adapter in `path` against `base`. Raises ArtifactError on a mismatch."""
    _read_config(path / CONFIG, base.lora_defaults)  # renaming trusts the settings
    path = match_adapter_to_layout(path, base.multimodal)
    settings = _read_config(path / CONFIG, base.lora_defaults)

    with _open_weights(path, "np") as (_, shapes):
        _check_shapes(path / WEIGHTS, shapes, base.linear_sizes.get, _find_parameter_shapes(base.matrices, settings))
        adapter = CheckedAdapter(path, settings, tuple(shapes))
        for name, values in adapter.read_weights():
            if not np.isfinite(values).all():
                raise _make_not_finite_error(path, name)
    return adapter


@contextmanager
def _open_weights(path: Path, framework: str) -> Iterator[tuple[Any, dict[str, tuple[int, ...]]]]:
    """Yields the open safetensors file of the adapter in `path`, and its shapes by name."""
    weights = path / WEIGHTS
    if not weights.is_file():
        pickled = sorted(file.name for file in path.glob("*") if file.suffix in (".bin", ".pt", ".pth", ".pkl"))
        found = f"has no {WEIGHTS}" + (f", only {pickled[0]}, which may run code when loaded" if pickled else "")
        raise ArtifactError(str(path), found, hint="save it with `safe_serialization=True`")
    try:
        with safe_open(weights, framework=framework) as file:
            names = list(file.keys())
            yield file, {name: tuple(file.get_slice(name).get_shape()) for name in names}
    except (SafetensorError, OSError) as error:
        raise ArtifactError(str(weights), f"is not a safetensors file: {error}", hint="export it again") from None


def _make_not_finite_error(path: Path, name: str) -> ArtifactError:
    return ArtifactError(str(path / WEIGHTS), f"`{name}` contains NaN or infinity", hint="train it again")


def _get_lora_defaults() -> dict[str, Any]:
    from peft import LoraConfig

    return {key: value for key, value in LoraConfig().to_dict().items() if key not in _TRAINING_ONLY}


def _read_config(path: Path, defaults: Mapping[str, Any]) -> dict[str, Any]:
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ArtifactError(str(path), f"cannot be read: {error}", hint="an adapter folder must contain it") from None
    if not isinstance(fields, dict) or fields.get("peft_type") != "LORA":
        peft_type = fields.get("peft_type") if isinstance(fields, dict) else fields
        raise NeedsMergeError(str(path), f"`peft_type` is {peft_type!r}", allowed="LORA", hint=MERGE_HINT)
    _check_settings(path, fields, defaults)
    return {key: value for key, value in {**defaults, **fields}.items() if key in _USED}


def _check_settings(path: Path, fields: dict[str, Any], defaults: Mapping[str, Any]) -> None:
    if fields.get("trainable_token_indices"):
        hint = "serve it with `merged: true`, or use `artifact:NAME` as the model"
        raise NeedsMergeError(str(path), "trains its own tokens, which multi-LoRA serving does not support", hint=hint)
    for key, value in fields.items():
        if key not in _USED and key not in _TRAINING_ONLY and value and value != defaults.get(key):
            raise NeedsMergeError(str(path), f"uses `{key}`, which this engine does not support", hint=MERGE_HINT)
    if fields.get("bias", "none") != "none":
        raise ArtifactError(str(path), f"`bias` is {fields['bias']!r}", allowed="none")
    init = str(fields.get("init_lora_weights", True)).lower()
    if init.startswith(_CHANGES_BASE):
        found = f"`init_lora_weights` is {init!r}, which changed the base model's weights too"
        raise NeedsMergeError(str(path), found, allowed="true", hint=MERGE_HINT)
    rank = fields.get("r")
    if not isinstance(rank, int) or not 1 <= rank <= MAX_RANK:
        raise ArtifactError(str(path), f"`r` is {rank!r}", allowed=f"1 to {MAX_RANK}")
    try:
        _LoraSettings.model_validate(fields)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        raise ArtifactError(str(path), f"`{first['loc'][0]}`: {first['msg']}") from None

    # PEFT's own rules, for a process that does without it.
    selects_layers = fields.get("layers_to_transform") is not None
    if selects_layers and isinstance(fields.get("target_modules"), str):
        raise ArtifactError(str(path), "is not a LoRA config: `layers_to_transform` needs a list of `target_modules`")
    if fields.get("layers_pattern") and not selects_layers:
        raise ArtifactError(str(path), "is not a LoRA config: `layers_pattern` needs `layers_to_transform`")


def _check_shapes(
    path: Path,
    shapes: dict[str, tuple[int, ...]],
    get_linear_sizes: Callable[[str], tuple[int, int] | None],
    stacked: dict[str, tuple[int, int]],
) -> None:
    """Every tensor must have its shape in `stacked`, or be a LoRA factor of a linear layer of the model: A is
    [rank, in], B is [out, rank]."""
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
            raise NeedsMergeError(str(path), f"`{name}` is not a LoRA weight of a linear layer", hint=MERGE_HINT)
        if (sizes := get_linear_sizes(match["module"])) is None:
            hint = "was it trained on another model?"
            raise ArtifactError(str(path), f"the model has no linear layer `{match['module']}`", hint=hint)
        side, width = (1, sizes[0]) if match["side"] == "A" else (0, sizes[1])
        if len(shape) != 2 or shape[side] != width or not 1 <= shape[1 - side] <= MAX_RANK:
            allowed = (f"[rank, {width}]" if match["side"] == "A" else f"[{width}, rank]") + f", rank up to {MAX_RANK}"
            raise ArtifactError(str(path), f"`{name}` has shape {list(shape)}", allowed=allowed)


def _list_matrices(base: nn.Module) -> Iterator[ModuleMatrices]:
    for path, module in base.named_modules():
        shapes = {key: tuple(one.shape) for key, one in module.named_parameters(recurse=False) if one.dim() in (2, 3)}
        if shapes:
            yield ModuleMatrices(path.replace(".base_layer", ""), shapes, getattr(module, "is_transposed", False))


def _find_parameter_shapes(modules: Iterable[ModuleMatrices], config: Mapping[str, Any]) -> dict[str, tuple[int, int]]:
    """The factors of `target_parameters` by name. PEFT stacks the experts' factors along the rank, and wraps a module
    once for each of its matrices, the first one innermost."""
    targets = tuple(f".{target}" for target in config["target_parameters"] or ())
    if not targets:
        return {}

    ranks = config["rank_pattern"] or {}
    shapes: dict[str, tuple[int, int]] = {}
    for module in modules:
        name = module.name
        matched = [key for key in module.shapes if f".{name}.{key}".endswith(targets)]
        if "down_proj" in matched:  # the order of a module's parameters changes while PEFT runs it
            matched.sort(key=lambda key: key == "down_proj")
        for depth, key in enumerate(reversed(matched)):
            *experts, num_out, num_in = module.shapes[key]
            if experts and module.is_transposed:
                num_out, num_in = num_in, num_out
            rank = ranks.get(find_pattern_key(ranks, f"{name}.{key}"), config["r"]) * math.prod(experts)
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
