"""Tiny models of the families with a vision tower or routed experts."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
import torch
import transformers

from lmray.testing.families import tiny_family_folder


@pytest.fixture(scope="session")
def family(tmp_path_factory) -> Callable[[str], Path]:
    """The folder of a key of `CONFIGS`, or of `mixtral`, `qwen2_moe` or `gemma4_moe`, which have no tokenizer."""

    @cache
    def make(name: str) -> Path:
        folder = tmp_path_factory.mktemp(name)
        if name not in ("mixtral", "qwen2_moe", "gemma4_moe"):
            return tiny_family_folder(folder, name)
        sizes = {"vocab_size": 320, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
        sizes |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}
        if name == "mixtral":
            config = transformers.MixtralConfig(**sizes, num_local_experts=4)
        elif name == "qwen2_moe":  # with shared experts, and enough layers that PEFT shortens the targets
            experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
            config = transformers.Qwen2MoeConfig(
                **sizes | {"num_hidden_layers": 3}, **experts, shared_expert_intermediate_size=16
            )
        else:
            experts = {"enable_moe_block": True, "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 16}
            config = transformers.Gemma4TextConfig(**sizes, **experts, hidden_size_per_layer_input=0, global_head_dim=8)
        with torch.random.fork_rng():
            torch.manual_seed(0)
            transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
        return folder

    return make
