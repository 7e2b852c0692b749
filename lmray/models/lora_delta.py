"""What a LoRA adapter changes of a model's weights: by layer, a product of low rank with its scale in it."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from peft.utils.other import get_pattern_key
from safetensors.torch import load, load_file, save
from torch.nn.functional import linear, pad

from lmray.errors import ArtifactError
from lmray.models.tensors import save_tensors
from lmray.ops.low_rank_mean import LowRank
from lmray.storage.files import write_json

CONFIG, WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
PREFIX = "base_model.model."
"""Of layers with an adapter."""
FACTOR = re.compile(re.escape(PREFIX) + r"(?P<layer>.+)\.lora_(?P<side>[AB])\.weight")
Changes = Mapping[str, LowRank]


def factors_of(tensors: Mapping[str, torch.Tensor], where: str) -> dict[str, LowRank]:
    """By layer, B and A as they are trained. `tensors` have PEFT's names. Raises ArtifactError for what is neither."""
    sides: dict[str, dict[str, torch.Tensor]] = {}
    for name, tensor in tensors.items():
        match = FACTOR.fullmatch(name)
        if match is None or tensor.dim() != 2:
            raise ArtifactError(where, f"`{name}` is no factor of a linear layer's LoRA")
        sides.setdefault(match["layer"], {})[match["side"]] = tensor
    for layer, both in sides.items():
        if len(both) < 2 or both["B"].shape[1] != len(both["A"]):
            raise ArtifactError(where, f"the factors of `{layer}` do not fit each other")
    return {layer: LowRank(both["B"], both["A"]) for layer, both in sides.items()}


def scaled(factors: Changes, config: Mapping[str, Any]) -> dict[str, LowRank]:
    """The change that trained `factors` are, by the scales of PEFT's `config`, in float32."""
    return {
        layer: LowRank(one.b_Or.float() * _scale(layer, one.rank, config), one.a_rI.float())
        for layer, one in factors.items()
    }


def _scale(layer: str, rank: int, config: Mapping[str, Any]) -> float:
    own = config.get("alpha_pattern") or {}
    alpha = own.get(get_pattern_key(list(own), layer), config["lora_alpha"])
    return alpha / (math.sqrt(rank) if config.get("use_rslora") else rank)


def read_changes(folder: Path) -> dict[str, LowRank]:
    """Those of the adapter in `folder`."""
    config = json.loads((folder / CONFIG).read_text(encoding="utf-8"))
    return scaled(factors_of(load_file(folder / WEIGHTS), str(folder / WEIGHTS)), config)


def write_changes(folder: Path, changes: Changes, config: Mapping[str, Any]) -> None:
    """Writes `changes` as an adapter in PEFT's layout, of one rank everywhere, which every server of adapters takes:
    smaller ranks are filled up with zeros. `config`: PEFT's, as JSON types, of an adapter on the same layers."""
    rank = max(one.rank for one in changes.values())
    own = {"r": rank, "lora_alpha": rank, "rank_pattern": {}, "alpha_pattern": {}, "use_rslora": False}
    folder.mkdir(parents=True, exist_ok=True)
    write_json(folder / CONFIG, {**config, **own})
    tensors = {}
    for layer, one in changes.items():
        more = rank - one.rank
        sides = {"A": pad(one.a_rI, (0, 0, 0, more)), "B": pad(one.b_Or, (0, more))}
        tensors |= {f"{PREFIX}{layer}.lora_{side}.weight": tensor for side, tensor in sides.items()}
    save_tensors(tensors, folder / WEIGHTS)


def packed(changes: Changes, dtype: torch.dtype = torch.float32) -> bytes:
    """`changes` as they are sent: safetensors, in `dtype`."""
    sides = {
        f"{layer}.{side}": tensor for layer, one in changes.items() for side, tensor in zip("BA", one, strict=True)
    }
    return save({name: tensor.detach().to("cpu", dtype).contiguous() for name, tensor in sides.items()})


def unpacked(content: bytes) -> dict[str, LowRank]:
    """What `packed` gave `content` of; nothing for nothing."""
    tensors = {name: tensor.float() for name, tensor in load(content).items()} if content else {}
    return {
        name[:-2]: LowRank(tensor, tensors[f"{name[:-2]}.A"]) for name, tensor in tensors.items() if name[-1] == "B"
    }


def norm(changes: Changes) -> float:
    """Of all of it together, as of one long vector (Frobenius), without any of the products."""
    total = 0.0
    for one in changes.values():
        b_Or, a_rI = one.b_Or.double(), one.a_rI.double()
        total += float(((b_Or.T @ b_Or) * (a_rI @ a_rI.T)).sum())
    return math.sqrt(max(total, 0.0))


@torch.no_grad()
def add_changes(model: torch.nn.Module, changes: Changes) -> None:
    """Adds `changes` to the weights of `model`, which has no adapter yet; rounded once, to what they are kept in.
    Quantised weights stay: what they give is changed. Raises ArtifactError for a layer that it does not have."""
    for layer, one in changes.items():
        try:
            module: Any = model.get_submodule(layer)
        except AttributeError:
            raise ArtifactError(
                f"layer `{layer}`", "is not in the model", hint="was it trained on another model?"
            ) from None
        if not module.weight.is_floating_point():
            module.register_forward_hook(_beside(one, module.weight.device))
            continue
        change_OI = one.whole()
        turned = type(module).__name__ == "Conv1D"  # GPT-2's linear layer, stored transposed
        module.weight.copy_(module.weight.float() + (change_OI.T if turned else change_OI).to(module.weight.device))


def _beside(change: LowRank, device: torch.device) -> Callable[..., torch.Tensor]:
    """A hook that adds what `change` makes of a layer's inputs to its outputs."""
    b_Or, a_rI = change.b_Or.to(device), change.a_rI.to(device)

    def added(module: Any, inputs: Sequence[torch.Tensor], output: torch.Tensor) -> torch.Tensor:
        return output + linear(linear(inputs[0].to(a_rI.dtype), a_rI), b_Or).to(output.dtype)

    return added
