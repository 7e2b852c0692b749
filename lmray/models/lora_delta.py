"""LoRA deltas: an adapter's weight updates by layer, as low-rank factors with the scale folded in."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load, save
from torch.nn.functional import linear, pad

from lmray.errors import ArtifactError
from lmray.models.lora_format import CONFIG, FACTOR, PREFIX, WEIGHTS, get_scale
from lmray.models.ops.low_rank_mean import LowRank
from lmray.models.tensors import save_tensors
from lmray.store.storage.files import write_json

LoraDeltas = Mapping[str, LowRank]


def parse_factors(tensors: Mapping[str, torch.Tensor], where: str) -> dict[str, LowRank]:
    """Unscaled B and A by layer, from tensors under PEFT's names. Raises ArtifactError for any other tensor."""
    sides: dict[str, dict[str, torch.Tensor]] = {}
    for name, tensor in tensors.items():
        match = FACTOR.fullmatch(name)
        if match is None or tensor.dim() != 2:
            raise ArtifactError(where, f"`{name}` is not a LoRA factor of a linear layer")
        sides.setdefault(match["layer"], {})[match["side"]] = tensor
    for layer, pair in sides.items():
        if len(pair) < 2 or pair["B"].shape[1] != len(pair["A"]):
            raise ArtifactError(where, f"the factors of `{layer}` do not match")
    return {layer: LowRank(pair["B"], pair["A"]) for layer, pair in sides.items()}


def scale_factors(factors: LoraDeltas, config: Mapping[str, Any]) -> dict[str, LowRank]:
    """The deltas of `factors` in float32, with the scales from PEFT's `config`."""
    return {
        layer: LowRank(delta.b_Or.float() * get_scale(layer, delta.rank, config), delta.a_rI.float())
        for layer, delta in factors.items()
    }


def write_deltas(folder: Path, deltas: LoraDeltas, config: Mapping[str, Any]) -> None:
    """Writes `deltas` as a PEFT adapter, zero-padded to a uniform rank, which every LoRA server supports. `config`: the
    PEFT config, as JSON, of an adapter on the same layers."""
    rank = max(delta.rank for delta in deltas.values())
    overrides = {"r": rank, "lora_alpha": rank, "rank_pattern": {}, "alpha_pattern": {}, "use_rslora": False}
    folder.mkdir(parents=True, exist_ok=True)
    write_json(folder / CONFIG, {**config, **overrides})
    tensors = {}
    for layer, delta in deltas.items():
        padding = rank - delta.rank
        sides = {"A": pad(delta.a_rI, (0, 0, 0, padding)), "B": pad(delta.b_Or, (0, padding))}
        tensors |= {f"{PREFIX}{layer}.lora_{side}.weight": tensor for side, tensor in sides.items()}
    save_tensors(tensors, folder / WEIGHTS)


def serialize_deltas(deltas: LoraDeltas, dtype: torch.dtype = torch.float32) -> bytes:
    """The deltas as safetensors bytes in `dtype`, for sending."""
    sides = {f"{layer}.{side}": delta[index] for layer, delta in deltas.items() for index, side in enumerate("BA")}
    return save({name: tensor.detach().to("cpu", dtype).contiguous() for name, tensor in sides.items()})


def deserialize_deltas(content: bytes) -> dict[str, LowRank]:
    """The inverse of `serialize_deltas`; empty for empty `content`."""
    tensors = {name: tensor.float() for name, tensor in load(content).items()} if content else {}
    layers = [name.removesuffix(".B") for name in tensors if name.endswith(".B")]
    return {layer: LowRank(tensors[f"{layer}.B"], tensors[f"{layer}.A"]) for layer in layers}


def compute_delta_norm(deltas: LoraDeltas) -> float:
    """The Frobenius norm over all layers, without materializing the matrices."""
    total = 0.0
    for delta in deltas.values():
        b_Or = delta.b_Or.double()
        a_rI = delta.a_rI.double()
        total += float(((b_Or.T @ b_Or) * (a_rI @ a_rI.T)).sum())
    return math.sqrt(max(total, 0.0))


@torch.no_grad()
def apply_deltas(model: torch.nn.Module, deltas: LoraDeltas) -> None:
    """Adds `deltas` to the weights of `model`, which has no adapter yet, rounding once. Quantized layers get a forward
    hook instead. Raises ArtifactError for an unknown layer."""
    for layer, delta in deltas.items():
        try:
            module: Any = model.get_submodule(layer)
        except AttributeError:
            hint = "was it trained on another model?"
            raise ArtifactError(f"layer `{layer}`", "is not in the model", hint=hint) from None
        if not hasattr(module, "weight"):
            raise ArtifactError(f"layer `{layer}`", "is not a linear layer", hint="merge the adapter instead")
        if not module.weight.is_floating_point():
            module.register_forward_hook(_make_delta_hook(delta, module.weight.device))
            continue
        delta_OI = delta.to_dense()
        transposed = type(module).__name__ == "Conv1D"  # GPT-2's linear layer, stored transposed
        module.weight.copy_(module.weight.float() + (delta_OI.T if transposed else delta_OI).to(module.weight.device))


def _make_delta_hook(delta: LowRank, device: torch.device) -> Callable[..., torch.Tensor]:
    """A forward hook that adds `delta` applied to the layer's input to its output."""
    b_Or = delta.b_Or.to(device)
    a_rI = delta.a_rI.to(device)

    def add_delta(module: torch.nn.Module, inputs: Sequence[torch.Tensor], output: torch.Tensor) -> torch.Tensor:
        return output + linear(linear(inputs[0].to(a_rI.dtype), a_rI), b_Or).to(output.dtype)

    return add_delta
