"""Quantizes a model with llm-compressor. A script for that library's own environment: it imports nothing of lmray.

    python _llm_compressor.py SOURCE TARGET SCHEME GROUP_SIZE SEQUENCES.json [smooth]

`fp8` rounds to the nearest value. `w8a8` and `w4a16` are GPTQ (arXiv 2210.17323), with `smooth` after SmoothQuant
(arXiv 2211.10438). Activations are quantized per token at run time. The model stays in host memory, and one layer is on
the GPU.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from transformers import AutoModelForCausalLM

if TYPE_CHECKING:
    from transformers import PreTrainedModel

SMOOTHING_STRENGTH = 0.8
SMOOTHING_MAPPINGS = [
    [[r"re:.*self_attn\.(q|k|v|qkv)_proj$"], r"re:.*\.input_layernorm$"],
    [[r"re:.*mlp\.(gate|up|gate_up)_proj$"], r"re:.*\.post_attention_layernorm$"],
]
"""The layers that each norm feeds, in the architectures that have `smoothquant` in lmray's table."""
SMOOTHING_TOLERANCES = {torch.float32: 1e-3, torch.float16: 0.02, torch.bfloat16: 0.1}
"""The relative change of the logits that rounding the rescaled weights to their dtype explains."""
SMOOTHING_FAILED = 3
"""The exit code if smoothing changed the logits by more. Nothing is written then."""
NUM_PROBE_TOKENS = 32


def make_modifier(scheme: str, group_size: int, head: str) -> Any:
    if scheme == "fp8":
        modifier = import_module("llmcompressor.modifiers.quantization").QuantizationModifier
        return modifier(targets="Linear", scheme="FP8_DYNAMIC", ignore=[head])
    gptq = import_module("llmcompressor.modifiers.gptq").GPTQModifier
    if scheme == "w8a8":
        return gptq(targets="Linear", scheme="W8A8", ignore=[head])
    weights = {"num_bits": 4, "type": "int", "symmetric": True, "strategy": "group", "group_size": group_size}
    return gptq(config_groups={"group_0": {"targets": ["Linear"], "weights": weights}}, ignore=[head])


def apply_modifier(model: PreTrainedModel, modifier: object, rows: Any) -> None:
    import_module("llmcompressor").oneshot(
        model=model,
        processor=SimpleNamespace(),  # the rows are tokenized
        dataset=torch.utils.data.DataLoader(rows) if rows else None,
        recipe=[modifier],
    )


@torch.no_grad()
def compute_logits(model: PreTrainedModel, ids: torch.Tensor) -> torch.Tensor:
    # Once llm-compressor has run, the model's device is the GPU to which it moves each layer in turn.
    return model(input_ids=ids[None].to(model.device), use_cache=False).logits.float().cpu()


def smooth(model: PreTrainedModel, rows: Sequence[Mapping[str, torch.Tensor]]) -> None:
    """Moves the outliers of activations into the weights, which must leave the logits as they are. Exits otherwise."""
    probe = rows[0]["input_ids"][:NUM_PROBE_TOKENS]
    before = compute_logits(model, probe)
    modifier = import_module("llmcompressor.modifiers.transform.smoothquant").SmoothQuantModifier
    apply_modifier(model, modifier(smoothing_strength=SMOOTHING_STRENGTH, mappings=SMOOTHING_MAPPINGS), rows)

    change = float((compute_logits(model, probe) - before).norm() / before.norm())
    print(f"smoothing changed the logits by {change:.2%}", flush=True)
    if not change <= SMOOTHING_TOLERANCES[model.dtype]:
        sys.exit(SMOOTHING_FAILED)


def main(source: str, target: str, scheme: str, group_size: str, sequences: str, *options: str) -> None:
    model = AutoModelForCausalLM.from_pretrained(source, dtype="auto", use_safetensors=True)
    rows = [
        {"input_ids": torch.tensor(ids), "attention_mask": torch.ones(len(ids), dtype=torch.long)}
        for ids in json.loads(Path(sequences).read_text(encoding="utf-8"))
    ]
    if "smooth" in options:
        smooth(model, rows)

    head = next(name for name, module in model.named_modules() if module is model.get_output_embeddings())
    apply_modifier(model, make_modifier(scheme, int(group_size), head), rows)
    model.save_pretrained(target, save_compressed=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
