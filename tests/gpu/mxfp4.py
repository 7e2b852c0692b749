"""A tiny gpt-oss in the format in which the real one is published."""

from __future__ import annotations

import json

import torch
from safetensors.torch import load_file, save_file

from lmray.testing.families import tiny_family_folder

FP4_VALUES = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6])


def set_quantization(folder, settings) -> None:
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"quantization_config": settings}))


def write_mxfp4_model(folder) -> dict[str, torch.Tensor]:
    """A gpt-oss with random MXFP4 experts. Returns their values, by the OCP's definition of the format."""
    tensors, values = load_file(tiny_family_folder(folder, "gpt_oss") / "model.safetensors"), {}
    torch.manual_seed(0)
    for name in [name for name in tensors if name.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        num_experts, num_inputs, num_outputs = tensors.pop(name).shape
        codes = torch.randint(16, (num_experts, num_outputs, num_inputs // 32, 32))
        exponents = torch.randint(-6, -3, codes.shape[:3])
        tensors[f"{name}_blocks"] = (codes[..., ::2] + 16 * codes[..., 1::2]).byte()
        tensors[f"{name}_scales"] = (exponents + 127).byte()
        values[name] = (FP4_VALUES[codes] * 2.0 ** exponents[..., None]).flatten(2).transpose(1, 2)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    set_quantization(folder, {"quant_method": "mxfp4"})
    return values
