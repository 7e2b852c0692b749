"""The native engine against `generate`, past the sliding window and with recurrent state, in ragged batches."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import torch
import transformers

from lmray.components.adapters.lora import Lora
from lmray.inference.engines import native
from lmray.inference.engines._footprint import count_cache_bytes
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.loading.load import load_model
from lmray.testing.families import CONFIGS, WINDOW, tiny_family_folder
from tests.families import REFUSED
from tests.unit.inference.engines.families import (
    NUM_NEW,
    generate_plain,
    load_plain,
    make_core,
    make_request,
    make_text,
    run,
    save_adapter,
    score,
    score_plain,
)
from tests.unit.inference.engines.test_core import SIZES, TOKENS, small_model

pytestmark = pytest.mark.integration

LENGTHS = (WINDOW - 4, 2 * WINDOW + 9, 1, WINDOW, WINDOW - 1, 3)
FAST = ("gemma3", "lfm2", "mistral")
BASE = {**SIZES, **TOKENS, "head_dim": 8}
FOUR_LAYERS = {**BASE, "num_hidden_layers": 4}
MAMBA = {"mamba_n_heads": 4, "mamba_d_head": 8, "mamba_d_state": 8, "mamba_chunk_size": 8}
OTHERS = {
    "mistral": lambda: transformers.MistralConfig(**BASE, sliding_window=WINDOW),
    "qwen2": lambda: transformers.Qwen2Config(
        **BASE, use_sliding_window=True, sliding_window=WINDOW, max_window_layers=1
    ),
    "gemma4 with shared KV": lambda: transformers.Gemma4TextConfig(
        **FOUR_LAYERS,
        layer_types=["sliding_attention", "full_attention"] * 2,
        sliding_window=WINDOW,
        num_kv_shared_layers=2,
        global_head_dim=16,
        hidden_size_per_layer_input=0,
        tie_word_embeddings=False,
    ),
    "llama4 with chunks": lambda: transformers.Llama4TextConfig(
        **FOUR_LAYERS, attention_chunk_size=7, floor_scale=20, attn_scale=2.0, moe_layers=[], intermediate_size_mlp=64
    ),
    "lfm2": lambda: transformers.Lfm2Config(**SIZES, **TOKENS, layer_types=["conv", "full_attention"]),
    "falcon_h1": lambda: transformers.FalconH1Config(**BASE, **MAMBA, mamba_d_ssm=32),
    "bamba": lambda: transformers.BambaConfig(**SIZES, **TOKENS, **MAMBA, mamba_expand=1, attn_layer_indices=[1]),
    "gpt_neo": lambda: transformers.GPTNeoConfig(
        **TOKENS, hidden_size=32, num_layers=2, num_heads=4, attention_types=[[["global", "local"], 1]], window_size=8
    ),
    "qwen3_moe with a balancing loss": lambda: transformers.Qwen3MoeConfig(
        **BASE, num_experts=4, num_experts_per_tok=2, moe_intermediate_size=16, output_router_logits=True
    ),
}
EXPERTS = ["experts.gate_up_proj", "experts.down_proj"]


def mark_slow(names) -> list:
    return [pytest.param(name, marks=() if name in FAST else pytest.mark.slow) for name in names]


def check_mixed_batches(core, folder: Path, adapters: dict[str, Path], lengths=LENGTHS) -> None:
    """Requests take turns with the base model and the `adapters`."""
    models = {None: load_plain(folder)} | {name: load_plain(folder, path) for name, path in adapters.items()}
    cases = {str(index): (make_text(length), [*models][index % len(models)]) for index, length in enumerate(lengths)}
    expected = {name: score_plain(models[adapter], inputs) for name, (inputs, adapter) in cases.items()}
    outcomes = score(core, [make_request(name, *case) for name, case in cases.items()])
    assert outcomes == expected
    for name, (inputs, adapter) in list(cases.items())[1 : len(models)]:
        assert outcomes[name] != score_plain(models[None], inputs), f"adapter {adapter} proves nothing"


@pytest.mark.parametrize("family", mark_slow(name for name in CONFIGS if (name, "engine") not in REFUSED))
def test_ragged_batches_with_mixed_adapters_equal_generate(family, tmp_path):
    folder = tiny_family_folder(tmp_path / "model", family)
    targets = r"(?!.*vis).*\.(h|layers)\.\d+\.(self_attn|linear_attn|attn)\.(o_proj|out_proj|c_proj)"
    if family == "nemotron_h":  # PEFT refuses Mamba's `out_proj`
        targets = r".*\.mixer\.(in_proj|o_proj)"
    settings = {"target_modules": targets, "fan_in_fan_out": family == "gpt2"}
    adapters = {name: save_adapter(folder, tmp_path / name, seed, **settings) for seed, name in enumerate("ab")}
    check_mixed_batches(make_core(folder, adapters), folder, adapters)


@pytest.mark.parametrize("name", mark_slow(OTHERS))
def test_other_windows_and_hybrids_equal_generate(name):
    model = small_model(OTHERS[name](), "eager" if name == "gpt_neo" else "sdpa")
    options = {"output_router_logits": False} if "moe" in name else {}
    expected = {str(length): generate_plain(model, make_text(length), **options) for length in LENGTHS}
    assert run(make_core(model), [make_request(str(length), make_text(length)) for length in LENGTHS]) == expected


def test_window_keeps_the_paged_core_up_to_its_length():
    model = small_model(OTHERS["mistral"]())
    assert make_core(model, max_length=WINDOW).stats()["forward"] == "paged"
    assert f"sliding window of {WINDOW}" in make_core(model, max_length=WINDOW + 1).stats()["forward"]


@pytest.mark.parametrize("name", ["qwen2", "gemma4 with shared KV", "lfm2", "qwen3_5"])
def test_estimated_cache_size_is_the_allocated_one(name, tmp_path):
    model = small_model(OTHERS[name]()) if name in OTHERS else load_plain(tiny_family_folder(tmp_path, name))
    core = make_core(model, max_batch_size=3)
    run(core, [make_request("a", make_text(40))])
    layers = [vars(layer) for layer in core._cache.layers]
    tensors = [
        tensor for layer in layers for tensor in (*layer.get("_buffers", ()), *layer.get("_states", {}).values())
    ]
    estimate = count_cache_bytes(model.config.get_text_config(), 256, 4)
    assert sum(tensor.nbytes for tensor in tensors) == 3 * estimate
    assert name != "qwen2" or estimate == 2 * 16 * 4 * (256 + WINDOW)


@pytest.mark.parametrize("family", ["gpt_oss", *mark_slow(["qwen3_moe", "qwen3_5_moe"])])
def test_adapters_on_experts_are_served_beside_others_and_can_be_removed(family, tmp_path):
    folder = tiny_family_folder(tmp_path / "model", family)
    settings = {
        "experts only": {"target_modules": [], "target_parameters": EXPERTS[:1]},
        "attention": {"target_modules": ["q_proj", "o_proj"]},
        "both": {"target_modules": ["v_proj"], "target_parameters": EXPERTS, "r": 3},
    }
    adapters = {name: save_adapter(folder, tmp_path / name, len(name), **each) for name, each in settings.items()}
    model = load_model(folder, "float32")
    modules = dict(model.named_modules())
    core = make_core(model, adapters, max_batch_size=6)
    check_mixed_batches(core, folder, adapters, (*LENGTHS, 7, 20))
    for name in ("both", "attention"):
        core.adapters.remove(name)
    check_mixed_batches(core, folder, {"experts only": adapters["experts only"]}, LENGTHS[:2])
    core.adapters.add("both", read_adapter_folder(adapters["both"], model))
    core.adapters.remove("experts only")
    check_mixed_batches(core, folder, {"both": adapters["both"]}, LENGTHS[:2])
    core.adapters.remove("both")
    assert dict(model.named_modules()) == modules


def test_attached_adapter_on_experts_is_sampled_and_left_as_it_was(tmp_path):
    folder = tiny_family_folder(tmp_path / "model", "qwen3_moe")
    adapter = save_adapter(folder, tmp_path / "a", 0, target_modules=["q_proj"], target_parameters=EXPERTS)
    model, inputs = load_plain(folder, adapter), make_text(9)
    expected = {"default": generate_plain(model, inputs), None: generate_plain(load_plain(folder), inputs)}
    before = model(**inputs).logits
    options = {"stop_token_ids": (), "max_new_tokens": NUM_NEW, "batch_size": 2, "threads": 1}
    for name, tokens in expected.items():
        assert native.generate(model, [make_request("", inputs).prompt_ids], adapter=name, **options) == [tokens]
        assert torch.equal(model(**inputs).logits, before)


@pytest.mark.slow
def test_default_adapters_of_a_hybrid_moe_are_added_and_removed_while_requests_run(tmp_path):
    folder, inputs = tiny_family_folder(tmp_path / "model", "qwen3_5_moe"), make_text(9)
    expected = {None: generate_plain(load_plain(folder), inputs)}
    for seed, name in enumerate("ab"):
        model = Lora().with_parts(("tower", "projector")).attach(load_model(folder, "float32"), seed=seed).eval()
        for key, parameter in model.named_parameters():
            if "lora_B" in key:
                torch.nn.init.normal_(parameter, std=0.3, generator=torch.Generator().manual_seed(seed))
        model.save_pretrained(tmp_path / name)
        expected[name] = generate_plain(model, inputs)
    assert expected[None] != expected["a"] != expected["b"]

    async def ask(engine, name: str | None) -> list[int]:
        if name is not None:
            await engine.add_adapter(name, tmp_path / name)
        tokens = [event.token_id async for event in engine.submit(make_request(str(name), inputs, name))]
        if name is not None:
            await engine.remove_adapter(name)
        return tokens

    async def main() -> None:
        engine = native.Native(max_length=64).start(load_model(folder, "float32"), stop_token_ids=(), threads=1)
        try:
            for _ in range(2):
                assert await asyncio.gather(*(ask(engine, name) for name in expected)) == list(expected.values())
        finally:
            await engine.close()

    asyncio.run(main())
