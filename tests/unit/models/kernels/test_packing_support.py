"""Probing an architecture's packing support, and checking the result against real logits."""

import pytest
import torch
from transformers import (
    AutoModelForCausalLM,
    BartConfig,
    GPT2Config,
    GPTNeoConfig,
    Lfm2Config,
    LlamaConfig,
    MambaConfig,
    MistralConfig,
    MixtralConfig,
    Qwen3NextConfig,
    StableLmConfig,
)

from lmray.models.kernels.packing_support import PackingSupport, probe_packing_support
from lmray.models.kernels.recurrent import isolate_recurrent_layers

SHAPE = {
    "vocab_size": 99,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
}
ROPE = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 10000.0}
BY_BOTH = PackingSupport(isolates_by_mask=True, isolates_by_cu_seqlens=True, has_flash=True, is_recurrent=False)
FOUND = {
    "llama": (LlamaConfig(**SHAPE), BY_BOTH),
    "llama, dynamic positions": (LlamaConfig(**SHAPE, rope_parameters=ROPE), BY_BOTH),
    "sliding windows": (MistralConfig(**SHAPE, sliding_window=4), BY_BOTH),
    "experts": (MixtralConfig(**SHAPE, num_local_experts=4), BY_BOTH),
    "learned positions": (GPT2Config(vocab_size=99, n_embd=32, n_layer=2, n_head=4), BY_BOTH),
    "positions alone handed on": (StableLmConfig(**SHAPE), BY_BOTH),
    "attention of its own": (
        GPTNeoConfig(vocab_size=99, hidden_size=32, num_layers=2, num_heads=4, attention_types=[[["global"], 2]]),
        PackingSupport(isolates_by_mask=True, isolates_by_cu_seqlens=False, has_flash=True, is_recurrent=False),
    ),
    "no positions taken": (
        BartConfig(vocab_size=99, d_model=32, decoder_layers=2, decoder_attention_heads=4, decoder_ffn_dim=64),
        PackingSupport(isolates_by_mask=False, isolates_by_cu_seqlens=False, has_flash=True, is_recurrent=False),
    ),
    "linear attention in between": (
        Qwen3NextConfig(**SHAPE, layer_types=["linear_attention", "full_attention"], num_experts=16, head_dim=8),
        BY_BOTH,
    ),
    "a convolution in between": (
        Lfm2Config(**SHAPE, layer_types=["conv", "full_attention"]),
        PackingSupport(isolates_by_mask=True, isolates_by_cu_seqlens=True, has_flash=True, is_recurrent=True),
    ),
    "no attention": (
        MambaConfig(vocab_size=99, hidden_size=32, num_hidden_layers=2),
        PackingSupport(isolates_by_mask=False, isolates_by_cu_seqlens=False, has_flash=False, is_recurrent=True),
    ),
}


@pytest.mark.parametrize(("config", "expected"), FOUND.values(), ids=FOUND)
def test_packing_support_is_probed_without_weights(config, expected):
    before = config.to_dict()
    assert probe_packing_support(config) == expected
    assert config.to_dict() == before and config._attn_implementation != "lmray_asked"


@pytest.mark.parametrize("name", [name for name in FOUND if name != "no positions taken"])
def test_probe_agrees_with_logits(name):
    config, expected = FOUND[name]
    model = AutoModelForCausalLM.from_config(config).eval()
    isolate_recurrent_layers(model)
    for parameter in model.parameters():
        if parameter.dim() > 1:
            torch.nn.init.normal_(parameter, std=0.15)
    first, second = torch.randint(3, 99, (2, 7))
    both, places = torch.cat([first, second])[None], torch.arange(7).repeat(2)[None]
    with torch.no_grad():
        alone = model(second[None], position_ids=torch.arange(7)[None], use_cache=False).logits[0]
        packed = model(both, position_ids=places, use_cache=False).logits[0, 7:]
    assert torch.allclose(packed, alone, atol=1e-4) == expected.is_isolated_with("auto")
