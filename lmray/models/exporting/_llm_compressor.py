"""Quantizes a model with llm-compressor. A script for that library's own environment: it imports nothing of lmray.

    python _llm_compressor.py SOURCE TARGET SCHEME GROUP_SIZE SEQUENCES.json

`fp8` rounds to the nearest value. `w8a8` is SmoothQuant (arXiv 2211.10438), then GPTQ (arXiv 2210.17323); `w4a16` is
GPTQ. Activations are quantized per token at run time. The model stays in host memory, and one layer is on the GPU.
"""

from __future__ import annotations

import json
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from transformers import AutoModelForCausalLM

SMOOTHING_STRENGTH = 0.8


def make_recipe(scheme: str, group_size: int) -> list[Any]:
    if scheme == "fp8":
        modifier = import_module("llmcompressor.modifiers.quantization").QuantizationModifier
        return [modifier(targets="Linear", scheme="FP8_DYNAMIC", ignore=["lm_head"])]
    gptq = import_module("llmcompressor.modifiers.gptq").GPTQModifier
    if scheme == "w8a8":
        smooth = import_module("llmcompressor.modifiers.transform.smoothquant").SmoothQuantModifier
        return [
            smooth(smoothing_strength=SMOOTHING_STRENGTH),
            gptq(targets="Linear", scheme="W8A8", ignore=["lm_head"]),
        ]
    weights = {"num_bits": 4, "type": "int", "symmetric": True, "strategy": "group", "group_size": group_size}
    return [gptq(config_groups={"group_0": {"targets": ["Linear"], "weights": weights}}, ignore=["lm_head"])]


def main(source: str, target: str, scheme: str, group_size: str, sequences: str) -> None:
    model = AutoModelForCausalLM.from_pretrained(source, dtype="auto", use_safetensors=True)
    rows: Any = [
        {"input_ids": torch.tensor(ids), "attention_mask": torch.ones(len(ids), dtype=torch.long)}
        for ids in json.loads(Path(sequences).read_text(encoding="utf-8"))
    ]
    import_module("llmcompressor").oneshot(
        model=model,
        processor=SimpleNamespace(),  # the rows are tokenized
        dataset=torch.utils.data.DataLoader(rows) if rows else None,
        recipe=make_recipe(scheme, int(group_size)),
    )
    model.save_pretrained(target, save_compressed=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
