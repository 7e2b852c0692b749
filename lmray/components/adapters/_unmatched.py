"""Finds the names in a PEFT adapter's settings that match nothing. PEFT fails only if all targets miss."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from lmray.components.adapters._targets import TargetResolver
from lmray.errors import did_you_mean
from lmray.models.peft_internals import AuxiliaryTrainingWrapper, BaseTunerLayer, ParamWrapper, get_pattern_key

if TYPE_CHECKING:
    from lmray.components.adapters.base import Adapter

STACKED_NAMES = {"gate_up_proj": ("gate_proj", "up_proj", "w1", "w3"), "down_proj": ("w2",)}
"""The names of single experts' layers that PEFT takes for each stacked matrix."""


def describe_unmatched(adapter: Adapter, adapted: Any) -> Iterator[str]:
    """A warning for each field of `adapter` with names that had no effect on the model `adapted`."""
    model = adapted.get_base_model()
    modules = [(name.replace(".base_layer", ""), module) for name, module in model.named_modules()]
    layers = [
        f"{name}.{module.parameter_name}" if isinstance(module, ParamWrapper) else name
        for name, module in modules
        if isinstance(module, BaseTunerLayer)
    ]
    saved = [name for name, module in modules if isinstance(module, AuxiliaryTrainingWrapper)]
    linear = {
        name.rpartition(".")[2] for name, module in modules if hasattr(module, "in_features") and ".lora_" not in name
    }
    resolver = TargetResolver(model)
    spellings = [
        f".{alias}" for name in layers for other in _list_spellings(name) for alias in resolver.list_aliases(other)
    ]
    fields = {name: value for name, value in adapter if value and not isinstance(value, str)}
    unmatched = {
        "target_modules": _find_missing([f".{name}" for name in fields.get("target_modules", ())], spellings),
        "modules_to_save": _find_missing(fields.get("modules_to_save", ()), saved),
        "layers_to_transform": [
            str(index)
            for index in fields.get("layers_to_transform", ())
            if not any(f".{index}." in name for name in layers)
        ],
    }
    for field in ("rank_pattern", "alpha_pattern"):
        used = {get_pattern_key(list(fields.get(field, ())), name) for name in layers}
        unmatched[field] = [pattern for pattern in fields.get(field, ()) if pattern not in used]
    for field, names in unmatched.items():
        if names:
            what = "layer" if field in ("target_modules", "modules_to_save") else "adapted layer"
            hint = did_you_mean(names[0], linear - set(fields[field])) if len(names) == 1 else None
            hint = hint or f"the linear layers are {', '.join(sorted(linear))}"
            listed = ", ".join(f"`{name}`" for name in names)
            message = f"`adapter.{field}`: no {what} matches {listed}"
            if field != "layers_to_transform":
                message += f"; {hint}"
            yield message


def _list_spellings(name: str) -> list[str]:
    """The names by which a target selects the adapted layer or matrix `name`."""
    parent, _, last = name.rpartition(".")
    if last in ("linear", "weight"):  # Gemma 4's clipped layers, and routers
        return [name, parent]
    return [name, *(f"{parent}.{other}" for other in STACKED_NAMES.get(last, ()) if parent.endswith("experts"))]


def _find_missing(suffixes: Sequence[str], names: Sequence[str]) -> list[str]:
    return [suffix.lstrip(".") for suffix in suffixes if not any(name.endswith(suffix) for name in names)]
