"""The paged core against `transformers`: chunked prefill, prefix caching, preemption and cancellation."""

from __future__ import annotations

import random

import pytest
import torch
from peft import PeftModel
from torch import nn

from lmray.errors import LmrayError
from lmray.inference.engines._native.decoder import PagedDecoder, find_unsupported_reason
from lmray.inference.engines._native.paged_core import PagedCore
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.engines.native import Native, generate
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.loading.load import load_model
from lmray.models.ops.frozen_linear import FrozenLinear, can_pack
from lmray.models.rope import RopeScaling
from tests.unit.inference.engines.conftest import NUM_NEW, STOP, greedy
from tests.unit.inference.engines.paged import in_company, make, run

BFLOAT16 = FrozenLinear(torch.zeros(2, 3, dtype=torch.bfloat16), None)
DYNAMIC = RopeScaling(rope_type="dynamic", factor=2.0)


@pytest.fixture
def prompts(prompts) -> list[tuple[int, ...]]:
    """The usual prompts, plus some that share a prefix with the longest."""
    longest = prompts[3]
    return [*prompts, longest, longest[:32], (*longest[:20], 7, 8, 9)]


@pytest.fixture(scope="module")
def reference(model_folder, adapter_folders):
    """Cached greedy completions of `transformers`, by prompt and adapter."""
    models = {None: load_model(model_folder, "float32")}
    for name, folder in adapter_folders.items():
        models[name] = PeftModel.from_pretrained(load_model(model_folder, "float32"), folder)
    completions: dict[tuple, list[int]] = {}

    def answer(adapter: str | None, prompt: tuple[int, ...]) -> list[int]:
        if (adapter, prompt) not in completions:
            completions[adapter, prompt] = greedy(models[adapter], prompt)
        return completions[adapter, prompt]

    return answer


@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize(
    ("rows", "prefill", "cache"), [(8, 512, None), (8, 7, 240), (3, 16, 80), (1, 5, None), (8, 33, 128)]
)
def test_greedy_output_is_independent_of_batching(
    model, adapter_folders, prompts, reference, rows, prefill, cache, seed
):
    """Varies batch size, chunk size, block size, cache size, adapters and cancellations."""
    source = random.Random(f"{seed} {rows} {prefill}")
    core = make(model, adapter_folders, max_batch_size=rows, max_prefill_tokens=prefill, cache_tokens=cache)
    found = in_company(core, prompts, source, max_steps=6)
    assert found == [(key, reference(*key)) for key, _ in found]
    assert core.stats()["free_blocks"] == core.stats()["num_blocks"]


def test_small_cache_preempts_and_common_prefix_is_prefilled_once(model, prompts, reference):
    core = make(model, cache_tokens=112, max_batch_size=8)
    for place in (3, 6, 8, 1):
        core.add(Request(str(place), prompts[place], SamplingParams(NUM_NEW)))
    completions = run(core)
    assert completions == {str(place): reference(None, prompts[place]) for place in (3, 6, 8, 1)}
    assert core.stats()["preemptions"] > 0
    assert core.stats()["prefix_hit_tokens"] > 0


def test_generate_prefills_the_common_prefix_once(model, adapter_folders, prompts, reference, monkeypatch):
    """Also if one prompt is exactly that prefix."""
    begin = prompts[3][:35]
    asked, read, forward = [(*begin, 7), (*begin, 8, 9), begin, (*begin, 7)], [0], PagedDecoder.forward

    def counted(decoder, batch, attention):
        read[0] += len(batch.ids_N)
        return forward(decoder, batch, attention)

    monkeypatch.setattr(PagedDecoder, "forward", counted)
    attached = PeftModel.from_pretrained(model, adapter_folders["a"], adapter_name="a")
    run_logprobs = {"stop_token_ids": STOP, "max_new_tokens": NUM_NEW, "batch_size": 4, "threads": 1}
    for adapter in (None, "a"):
        read[0] = 0
        completions = generate(attached, asked, **run_logprobs, adapter=adapter)
        assert completions == [reference(adapter, prompt) for prompt in asked]
        num_decoded = sum(min(len(answer), NUM_NEW - 1) for answer in completions)  # the last token is never computed
        assert read[0] == 35 + sum(len(prompt) - 32 for prompt in asked) + num_decoded, "blocks of 16 tokens"


def test_prefix_cache_is_isolated_by_adapter_salt_and_reload(model, adapter_folders, prompts, reference):
    core = make(model, adapter_folders)
    prompt = prompts[3]

    def ask(name: str, adapter: str | None, salt: str = "") -> int:
        """The number of prefix cache hit tokens."""
        before = core.stats()["prefix_hit_tokens"]
        core.add(Request(name, prompt, SamplingParams(NUM_NEW), adapter, cache_salt=salt))
        assert run(core)[name] == reference(adapter, prompt)
        return core.stats()["prefix_hit_tokens"] - before

    assert [ask("1", None), ask("2", "a"), ask("3", "b"), ask("4", None, "tenant")] == [0, 0, 0, 0]
    assert [ask("5", None), ask("6", "a"), ask("7", None, "tenant")] == [32, 32, 32]
    core.adapters.remove("a")
    core.adapters.add("a", read_adapter_folder(adapter_folders["a"], core.adapters.base))
    assert ask("8", "a") == 0
    core.adapters.remove("a")
    core.adapters.add("a", read_adapter_folder(adapter_folders["b"], core.adapters.base))
    core.add(Request("9", prompt, SamplingParams(NUM_NEW), "a"))
    assert run(core)["9"] == reference("b", prompt), "other weights under the same handle"


def test_prompt_logprobs_are_complete_after_preemption(model, prompts):
    """Once preempted by a growing neighbor, and once with its prefix in the cache."""

    def run_logprobs(core: PagedCore, *requests: Request) -> tuple:
        for request in requests:
            core.add(request)
        found, preemptions = None, 0
        while core.has_unfinished_requests:
            for request_id, outcome in core.step():
                if isinstance(outcome, LmrayError):
                    raise outcome
                if request_id == "asks" and found is None:
                    found, preemptions = outcome.prompt_logprobs, core.stats()["preemptions"]
        assert found is not None
        return tuple(one and one.token_id for one in found), [one.logprob for one in found if one], preemptions

    asks = Request("asks", prompts[3], SamplingParams(30, prompt_logprobs=0))
    ids, alone, _ = run_logprobs(make(model), asks)
    assert ids == (None, *prompts[3][1:])
    small = make(model, cache_tokens=112, max_prefill_tokens=1)
    grows = Request("grows", prompts[3][8:], SamplingParams(48, logit_bias=((STOP[0], -1e9),)))
    ids, crowded, preemptions = run_logprobs(small, grows, asks)
    assert preemptions > 0
    assert ids == (None, *prompts[3][1:])
    assert crowded == pytest.approx(alone, abs=1e-4)
    before = small.stats()["prefix_hit_tokens"]
    ids, again, _ = run_logprobs(small, asks)
    assert small.stats()["prefix_hit_tokens"] == before
    assert again == pytest.approx(alone, abs=1e-4)


def test_prefill_chunks_share_a_step_with_decodes(model, prompts):
    core = make(model, max_prefill_tokens=10)
    core.add(Request("short", prompts[5], SamplingParams(NUM_NEW)))
    core.add(Request("long", prompts[3], SamplingParams(NUM_NEW)))
    run_logprobs = [[request_id for request_id, _ in core.step()] for _ in range(6)]
    assert run_logprobs == [["short"]] * 4 + [["short", "long"]] * 2


def test_layers_of_different_widths_are_supported(prompts, model_folder, adapter_folders):
    """As in a pruned model: one layer has fewer heads and a narrower MLP."""
    model = load_model(model_folder, "float32")
    layer, width = model.model.layers[0], 8
    for name, heads in (("q_proj", 2), ("k_proj", 1), ("v_proj", 1)):
        _cut(layer.self_attn, name, rows=heads * width)
    _cut(layer.self_attn, "o_proj", columns=2 * width)
    for name in ("gate_proj", "up_proj"):
        _cut(layer.mlp, name, rows=24)
    _cut(layer.mlp, "down_proj", columns=24)
    expected = [greedy(model, prompt) for prompt in prompts]
    core = make(model, max_batch_size=4)
    for place, prompt in enumerate(prompts):
        core.add(Request(str(place), prompt, SamplingParams(NUM_NEW)))
    assert run(core) == {str(place): answer for place, answer in enumerate(expected) if answer}


def _cut(parent: nn.Module, name: str, rows: int | None = None, columns: int | None = None) -> None:
    weight = getattr(parent, name).weight.detach()[:rows, :columns].clone()
    cut = nn.Linear(weight.shape[1], weight.shape[0], bias=False)
    cut.weight = nn.Parameter(weight)
    setattr(parent, name, cut)


def test_frozen_weights_are_fused_without_copies_and_trainable_ones_are_not_moved(model):
    attention = model.model.layers[0].self_attn
    before = attention.k_proj.weight.data_ptr()
    make(model)
    assert attention.k_proj.weight.data_ptr() == before
    model.requires_grad_(False)
    make(model)
    assert attention.k_proj.weight.data_ptr() == attention.q_proj.weight.data_ptr() + attention.q_proj.weight.nbytes
    moved = attention.q_proj.weight.data_ptr()
    make(model)
    assert attention.q_proj.weight.data_ptr() == moved, "they are already fused"


@pytest.mark.skipif(not can_pack(BFLOAT16), reason="this processor has no faster layout")
def test_packed_weights_give_the_same_output_without_copies(model_folder, adapter_folders, prompts):
    def run_logprobs(core: PagedCore, adapter: str | None) -> list[float]:
        core.add(Request("asks", prompts[3], SamplingParams(1, prompt_logprobs=0), adapter))
        [(_, outcome)] = core.step()
        assert isinstance(outcome, TokenEvent)
        return [one.logprob for one in outcome.prompt_logprobs or () if one]

    plain = make(load_model(model_folder, "bfloat16").requires_grad_(False), adapter_folders)
    model = load_model(model_folder, "bfloat16").requires_grad_(False)
    packed = make(model)
    packed.pack()
    packed.pack()  # idempotent
    assert (plain.stats()["weights"], packed.stats()["weights"]) == ("plain", "packed")
    assert all(
        model.get_submodule(name).weight.is_meta for one in packed._runner.decoder.linears() for name in one.names
    )
    assert not model.get_input_embeddings().weight.is_meta
    for name in "ab":
        packed.adapters.add(name, read_adapter_folder(adapter_folders[name], packed.adapters.base))
    for adapter in (None, "a", "b"):
        assert run_logprobs(packed, adapter) == pytest.approx(run_logprobs(plain, adapter), abs=0.05)


def test_weights_without_a_faster_layout_stay_in_the_model(model, prompts, reference):
    core = make(model)
    core.pack()
    assert core.stats()["weights"] == "plain"
    core.add(Request("asks", prompts[1], SamplingParams(NUM_NEW)))
    assert run(core)["asks"] == reference(None, prompts[1])
    assert model(torch.tensor([prompts[0]])).logits.isfinite().all()


def test_stats_report_the_core_and_the_fallback_reason(model, adapter_folders):
    assert make(model).stats()["forward"] == "paged"
    model.model.layers[1].mlp.register_forward_hook(lambda *_: None)
    core = Native(max_length=80).make_core(model, stop_token_ids=STOP)
    assert core.stats()["forward"].startswith("transformers: LlamaMLP has hooks")


@pytest.mark.parametrize(
    ("change", "found"),
    [
        (lambda model: setattr(model.model.layers[0].mlp, "up_proj", nn.Identity()), "its linear layers are Identity"),
        (lambda model: setattr(model.config, "dtype", torch.bfloat16), "float32 but computes in"),
        (lambda model: DYNAMIC.apply(model.config), "RoPE scaling"),
        (lambda model: model.lm_head.to(torch.bfloat16), "several dtypes"),
        (
            lambda model: setattr(model.model.layers[0].self_attn, "num_key_value_groups", 1),
            "a layer has 4 query heads over 2 key-value heads",
        ),
        (lambda model: setattr(model.model.layers[0].self_attn, "head_dim", 4), "head dimension"),
    ],
)
def test_unsupported_models_are_detected(model, change, found):
    assert find_unsupported_reason(model) is None
    change(model)
    assert found in (find_unsupported_reason(model) or "")


def test_cache_smaller_than_one_request_is_rejected():
    with pytest.raises(ValueError, match="`cache_tokens` 64 is below `max_length` 80"):
        Native(max_length=80, cache_tokens=64)


def test_lora_scale_that_overflows_the_dtype_is_rejected(model, adapter_folders):
    core = make(model)
    found = read_adapter_folder(adapter_folders["a"], core.adapters.base)
    found.config.lora_alpha = 1e42
    with pytest.raises(LmrayError, match=r"is too large for torch\.float32"):
        core.adapters.add("a", found)
    assert core.adapters.handles == ()
