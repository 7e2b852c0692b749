"""The rows and columns of the test matrix in `numerics/test_families.py`, and its table for `docs/models.md`."""

from __future__ import annotations

from lmray.testing.families import NEEDS_TORCHVISION, PROCESSORS

FAMILIES = {
    "llama": "Llama",
    "qwen3": "Qwen3",
    "qwen3_moe": "Qwen3-MoE",
    "qwen3_vl": "Qwen3-VL",
    "qwen3_5": "Qwen3.5",
    "qwen3_5_moe": "Qwen3.5-MoE",
    "qwen4": "Qwen4",
    "qwen4_moe": "Qwen4-MoE",
    "nemotron_h": "Nemotron-H",
    "gemma3": "Gemma 3",
    "gemma4": "Gemma 4",
    "gemma4_unified": "Gemma 4 12B",
    "muse_glimmer": "Muse Glimmer",
    "glm4_moe_lite": "GLM-4 MoE Lite",
    "mistral4": "Mistral 4",
    "gpt_oss": "gpt-oss",
    "mistral3": "Mistral 3",
    "phi3": "Phi",
    "gpt2": "GPT-2",
    "idefics3": "Idefics3, SmolVLM",
    "llava": "LLaVA",
}
COLUMNS = {
    "loss": "loss equals `transformers`",
    "targets": "LoRA as planned",
    "peft": "loads in PEFT",
    "merge": "merged equals attached",
    "engine": "engine equals `generate`",
    "packing": "packing",
}
REFUSED = {(family, "engine"): "indexed_attention" for family in ("qwen4", "qwen4_moe")}
"""Cells that are refused by design, with the words of the error that give the reason."""


def render_family_matrix() -> str:
    rows = [["family", "input", *COLUMNS.values()], ["---", "---", *[":-:"] * len(COLUMNS)]]
    for family, name in FAMILIES.items():
        inputs = "text" + ", images" * (family in PROCESSORS) + " (extra `vision`)" * (family in NEEDS_TORCHVISION)
        cells = [f"no: {REFUSED[family, column]}" if (family, column) in REFUSED else "yes" for column in COLUMNS]
        rows.append([name, inputs, *cells])
    return "".join(f"| {' | '.join(cells)} |\n" for cells in rows)
