"""Both engine cores against `transformers`, request by request."""

from __future__ import annotations

import random
from collections import defaultdict
from pathlib import Path

import pytest
import torch
import transformers
from peft import PeftModel
from safetensors.torch import load_file, save_file

from lmray.errors import ArtifactError, ConfigError, DataError, LmrayError
from lmray.inference.engines._native import decoder
from lmray.inference.engines._native.core import EngineCore
from lmray.inference.engines._native.decoder import find_unsupported_reason
from lmray.inference.engines._native.sampling import TokenSampler
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native, generate
from lmray.models.loading.adapter_folder import WEIGHTS, read_adapter_folder
from lmray.models.loading.load import load_model
from lmray.testing.tiny import tiny_adapter_folder
from tests.unit.inference.engines.conftest import NUM_NEW, STOP, greedy

SIZES = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
}
TOKENS = {"vocab_size": 264, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0}
GEMMA = {"head_dim": 8, "query_pre_attn_scalar": 8, "sliding_window": 128}
FAMILIES = {
    "llama": (transformers.LlamaConfig(**SIZES, **TOKENS), "eager"),
    "qwen3": (transformers.Qwen3Config(**SIZES, **TOKENS, head_dim=8), "sdpa"),
    "mistral": (transformers.MistralConfig(**SIZES, **TOKENS, sliding_window=128), "sdpa"),
    "qwen2": (transformers.Qwen2Config(**SIZES, **TOKENS), "sdpa"),
    "llama with biases": (transformers.LlamaConfig(**SIZES, **TOKENS, attention_bias=True, mlp_bias=True), "sdpa"),
    "gemma3": (transformers.Gemma3TextConfig(**SIZES, **TOKENS, **GEMMA), "sdpa"),
    "gpt2": (transformers.GPT2Config(n_embd=32, n_layer=2, n_head=4, n_positions=256, **TOKENS), "sdpa"),
}


def small_model(config, attention: str = "sdpa") -> transformers.PreTrainedModel:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation=attention)
        for parameter in model.parameters():
            if parameter.dim() > 1 or parameter.abs().sum() == 0:  # biases too
                torch.nn.init.normal_(parameter, std=0.3)
    return model.eval()


def make_core(model, **changes) -> EngineCore:
    config = Native(**{"max_batch_size": 4, "max_length": 128, **changes})
    return config.make_core(model, stop_token_ids=STOP)


@pytest.fixture
def make(way):
    """`make_core`, for each kind of core."""
    return make_core


def step(core: EngineCore, completions: dict[str, list[int]]) -> None:
    """Run one step and add its tokens to `completions` by request id. Raises a request's error."""
    for request_id, outcome in core.step():
        if isinstance(outcome, LmrayError):
            raise outcome
        if outcome.token_id is not None:
            completions[request_id].append(outcome.token_id)


def run(core: EngineCore) -> dict[str, list[int]]:
    """Step until idle."""
    completions: dict[str, list[int]] = defaultdict(list)
    while core.has_unfinished_requests:
        step(core, completions)
    return completions


@pytest.mark.parametrize("family", FAMILIES)
def test_ragged_batches_of_other_architectures_match_transformers(family, prompts):
    model = small_model(*FAMILIES[family])
    assert (find_unsupported_reason(model) is None) == (family not in ("gemma3", "gpt2"))
    expected = [greedy(model, prompt) for prompt in prompts]
    completions = generate(model, prompts, stop_token_ids=STOP, max_new_tokens=NUM_NEW, batch_size=4, threads=1)
    assert completions == expected


@pytest.mark.parametrize("batch_size", [1, 3, 99])
def test_generate_preserves_order_and_reports_progress(way, model, prompts, expected, batch_size):
    told = []
    completions = generate(
        model,
        prompts,
        stop_token_ids=STOP,
        max_new_tokens=NUM_NEW,
        batch_size=batch_size,
        threads=1,
        progress=told.append,
    )
    assert completions == expected[None]
    assert told == sorted(told)
    assert told[-1] == len(prompts)
    assert generate(model, [], stop_token_ids=STOP, max_new_tokens=1, batch_size=1, threads=1) == []


def test_generate_restores_a_model_in_training_mode(way, model, adapter_folders, prompts, expected):
    trained = PeftModel.from_pretrained(model, adapter_folders["a"], is_trainable=True).train()
    before = {name: parameter.requires_grad for name, parameter in trained.named_parameters()}
    told = {"stop_token_ids": STOP, "max_new_tokens": NUM_NEW, "batch_size": 3, "threads": 1}
    assert generate(trained, prompts, **told, adapter="default") == expected["a"]
    assert generate(trained, prompts, **told) == expected[None]
    assert trained.training
    assert {name: parameter.requires_grad for name, parameter in trained.named_parameters()} == before
    assert any(before.values())
    assert [greedy(trained.eval(), prompt) for prompt in prompts] == expected["a"]


def test_generate_rejects_invalid_requests(model):
    told = {"stop_token_ids": STOP, "max_new_tokens": 1, "batch_size": 1, "threads": 1}
    with pytest.raises(DataError, match="the prompt is empty"):
        generate(model, [()], **told)
    with pytest.raises(ArtifactError, match="unknown adapter `default`"):
        generate(model, [(5,)], **told, adapter="default")


def test_many_requests_with_mixed_adapters_are_exact(make, model, adapter_folders, prompts, expected):
    core = make(model, max_batch_size=3)
    for name, folder in adapter_folders.items():
        core.adapters.add(name, read_adapter_folder(folder, core.adapters.base))
    source = random.Random(1)
    wanted = [(place, adapter) for place in range(len(prompts)) for adapter in (None, "a", "b")]
    source.shuffle(wanted)
    completions: dict[str, list[int]] = defaultdict(list)
    for place, adapter in wanted:
        core.add(Request(f"{place} {adapter}", prompts[place], SamplingParams(NUM_NEW), adapter))
        for _ in range(source.randrange(9)):
            step(core, completions)
    while core.has_unfinished_requests:
        step(core, completions)
    assert {key: completions[f"{key[0]} {key[1]}"] for key in wanted} == {
        key: expected[key[1]][key[0]] for key in wanted
    }


def test_adapters_with_different_ranks_and_targets_share_a_batch(
    make, model, model_folder, adapter_folders, prompts, tmp_path
):
    """A request must be unaffected by the layers that another request's adapter targets."""
    folder = tiny_adapter_folder(model_folder, tmp_path / "small", seed=3, r=2)
    kept = {name: tensor for name, tensor in load_file(folder / WEIGHTS).items() if "layers.1.self_attn" in name}
    save_file(kept, folder / WEIGHTS)
    config = (folder / "adapter_config.json").read_text()
    modules = '"target_modules": ' + config.split('"target_modules": ')[1].split("]")[0] + "]"
    regex = '"target_modules": ".*layers\\\\.1\\\\.self_attn\\\\.._proj"'
    (folder / "adapter_config.json").write_text(config.replace(modules, regex))
    reference = PeftModel.from_pretrained(load_model(model_folder, "float32"), folder)
    core = make(model)
    core.adapters.add("small", read_adapter_folder(folder, core.adapters.base))
    core.adapters.add("a", read_adapter_folder(adapter_folders["a"], core.adapters.base))
    for place, adapter in ((0, "small"), (1, "a"), (2, None)):
        core.add(Request(str(place), prompts[place], SamplingParams(NUM_NEW), adapter))
    assert run(core)["0"] == greedy(reference, prompts[0])


def test_slot_core_prefills_up_to_the_budget_but_at_least_one_prompt(model, monkeypatch):
    monkeypatch.setattr(decoder, "find_unsupported_reason", lambda model: "the test asks for it")
    core = make_core(model, max_prefill_tokens=10)
    for name, length in (("a", 30), ("b", 4), ("c", 4), ("d", 4)):
        core.add(Request(name, (5,) * length, SamplingParams(8)))
    assert [request_id for request_id, _ in core.step()] == ["a"]
    assert [request_id for request_id, _ in core.step()] == ["a", "b", "c", "d"]


def test_cancellation_frees_the_slot_and_leaves_others_exact(make, model, prompts, expected):
    core = make(model, max_batch_size=2)
    for place in range(3):
        core.add(Request(str(place), prompts[place], SamplingParams(NUM_NEW)))
    first = core.step()
    assert [request_id for request_id, _ in first] == ["0", "1"]
    core.cancel("0")
    core.cancel("no such request")
    completions = run(core)
    assert "0" not in completions
    assert completions["2"] == expected[None][2]
    assert [outcome.token_id for _, outcome in first[1:]] + completions["1"] == expected[None][1]


def test_a_waiting_request_can_be_cancelled(make, model, prompts):
    core = make(model, max_batch_size=1)
    core.add(Request("runs", prompts[0], SamplingParams(2)))
    core.add(Request("waits", prompts[1], SamplingParams(2)))
    core.step()
    core.cancel("waits")
    assert "waits" not in run(core)


def test_completion_ends_at_max_length(make, model):
    core = make(model, max_length=16)
    core.add(Request("a", (5,) * 10, SamplingParams(99)))
    outcomes = [outcome for _ in range(6) for _, outcome in core.step()]
    assert len(outcomes) == 6
    assert outcomes[-1].finish_reason == "length"
    assert not core.has_unfinished_requests


def test_seeded_samples_are_independent_of_batching(make, model, prompts):
    def answer(*neighbors: int) -> list[int]:
        core = make(model)
        core.add(Request("me", prompts[0], SamplingParams(NUM_NEW, temperature=1.0, top_p=0.9, seed=7)))
        for place in neighbors:
            core.add(Request(str(place), prompts[place], SamplingParams(NUM_NEW, temperature=1.0)))
        return run(core)["me"]

    assert answer() == answer(1, 2) != greedy(model, prompts[0])


def test_nan_adapter_fails_only_its_request_and_leaves_a_clean_cache(
    make, model, adapter_folders, prompts, expected, tmp_path
):
    broken = tmp_path / "broken"
    broken.mkdir()
    (broken / "adapter_config.json").write_text((adapter_folders["a"] / "adapter_config.json").read_text())
    tensors = {name: tensor * 1e30 for name, tensor in load_file(adapter_folders["a"] / WEIGHTS).items()}
    save_file(tensors, Path(broken / WEIGHTS))
    core = make(model, max_batch_size=2)
    core.adapters.add("broken", read_adapter_folder(broken, core.adapters.base))
    core.add(Request("good", prompts[0], SamplingParams(NUM_NEW)))
    core.add(Request("bad", prompts[3], SamplingParams(NUM_NEW), "broken"))
    first = dict(core.step())
    assert isinstance(first["bad"], LmrayError)
    assert "adapter `broken` produced NaN" in str(first["bad"])
    # a short request reuses the NaN row next to a longer one, so that masked positions enter attention
    core.add(Request("next", prompts[5], SamplingParams(NUM_NEW)))
    completions = run(core)
    assert [first["good"].token_id, *completions["good"]] == expected[None][0]
    assert completions["next"] == expected[None][5]


def test_sampling_failure_fails_only_its_request(make, model, prompts, expected, monkeypatch):
    core, prepare = make(model), TokenSampler.prepare

    def fail(self):
        if self._sampling.seed == 13:
            raise IndexError("no candidate")
        return prepare(self)

    monkeypatch.setattr(TokenSampler, "prepare", fail)
    core.add(Request("good", prompts[0], SamplingParams(NUM_NEW)))
    core.add(Request("bad", prompts[3], SamplingParams(NUM_NEW, seed=13)))
    first = dict(core.step())
    assert isinstance(first["bad"], LmrayError) and "IndexError: no candidate" in str(first["bad"])
    assert [first["good"].token_id, *run(core)["good"]] == expected[None][0]


def test_removing_the_last_adapter_restores_the_model(make, model, adapter_folders):
    core = make(model)
    before = {name: type(module) for name, module in model.named_modules()}
    for name, folder in adapter_folders.items():
        core.adapters.add(name, read_adapter_folder(folder, core.adapters.base))
    for name in adapter_folders:
        core.adapters.remove(name)
    assert core.adapters.handles == ()
    assert {name: type(module) for name, module in model.named_modules()} == before


@pytest.mark.parametrize(
    ("config", "found"),
    [
        (transformers.BloomConfig(hidden_size=32, n_layer=1, n_head=4, **TOKENS), "it takes no position_ids"),
        (
            transformers.FalconConfig(hidden_size=32, num_hidden_layers=1, num_attention_heads=4, alibi=True, **TOKENS),
            "its positions are in the attention mask",
        ),
        (
            transformers.MiniMaxConfig(**SIZES, **TOKENS, head_dim=8, num_local_experts=2),
            "it has its own kind of cache",
        ),
        (
            transformers.LlamaConfig(**{**SIZES, "max_position_embeddings": 64}, **TOKENS),
            "128 tokens exceed the context length of LlamaForCausalLM\n  allowed: up to 64",
        ),
    ],
    ids=["bloom", "falcon-alibi", "own-cache", "positions"],
)
def test_models_unsupported_by_the_slot_cache_are_rejected(config, found):
    with pytest.raises(ConfigError) as caught:
        make_core(small_model(config, "eager"))
    assert found in str(caught.value)


def test_attention_without_mask_support_is_rejected(model):
    model.config._attn_implementation = "flash_attention_2"
    with pytest.raises(ConfigError, match="cannot run attention `flash_attention_2`"):
        make_core(model)
