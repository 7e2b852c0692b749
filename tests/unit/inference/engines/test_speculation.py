"""Speculative decoding never changes the output, greedy or sampled, whatever is proposed."""

from __future__ import annotations

import json
import random
from collections import Counter, defaultdict
from itertools import count
from pathlib import Path

import pytest
import torch
import transformers
from scipy.stats import chisquare

from lmray.config import Document, decode
from lmray.errors import ArtifactError, ConfigError, LmrayError
from lmray.inference.engines._native import speculation_cost as _payoff
from lmray.inference.engines._native import speculator as _speculator
from lmray.inference.engines._native.core import BatchSampler
from lmray.inference.engines._native.slots import RequestState
from lmray.inference.engines._native.speculation.draft import Draft
from lmray.inference.engines._native.speculation.prompt_lookup import PromptLookup
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.loading.load import load_model
from lmray.testing.tiny import tiny_config, tiny_model_folder, tiny_tokenizer
from tests.unit.inference.engines.conftest import NUM_NEW, STOP, greedy
from tests.unit.inference.engines.paged import in_company, make, run

NO_STOP = frozenset({-1})


@pytest.fixture(autouse=True)
def _constant_step_time(monkeypatch):
    """Make every step take equally long, so that any accepted draft pays off from the start."""
    monkeypatch.setattr(_payoff, "NUM_BASELINE_STEPS", 1)
    monkeypatch.setattr(_speculator, "perf_counter", count().__next__)


@pytest.fixture
def prompts(prompts) -> list[tuple[int, ...]]:
    """The usual prompts, some that share a prefix with the longest, and a repetitive one."""
    longest = prompts[3]
    return [*prompts, longest, longest[:32], (*longest[:20], 7, 8, 9), prompts[0] * 6]


@pytest.fixture(scope="module")
def draft_folders(model_folder, tmp_path_factory) -> dict[str, Path]:
    """Draft models that are useless, partly accurate and exact."""
    root = tmp_path_factory.mktemp("drafts")
    stranger = tiny_model_folder(root / "stranger", seed=9, num_hidden_layers=1)
    noisy = load_model(model_folder, "float32")
    with torch.no_grad():
        for seed, weight in enumerate(noisy.parameters()):
            weight += 0.05 * torch.randn(weight.shape, generator=torch.Generator().manual_seed(seed))
    noisy.save_pretrained(root / "noisy")
    tiny_tokenizer().save_pretrained(root / "noisy")
    return {"stranger": stranger, "noisy": root / "noisy", "twin": model_folder}


class Oracle:
    """Proposes the true continuation, but sometimes wrong tokens or none."""

    def __init__(self, reference):
        self._known, self._source = reference, random.Random(0)

    def propose(self, requests):
        return [self._draft(sequence, count) for sequence, count in requests]

    def _draft(self, sequence, count: int) -> list[int]:
        request = sequence.request
        following = [*self._known[request.adapter, request.prompt_ids], *STOP][sequence.num_generated :]
        right = following[: self._source.randrange(count + 1)]
        return [token if self._source.random() < 0.8 else 5 for token in right]

    def reset_blocks(self, blocks):
        pass


def exact_draft(folder: Path) -> Draft:
    """An exact draft model: the target model itself."""
    return Draft(model=str(folder), num_tokens=4)


@pytest.fixture(scope="module")
def reference(model_folder, adapter_folders):
    """Greedy completions by adapter and prompt, without speculation; other tests show that these are exact."""
    answers: dict[tuple, list[int]] = {}

    def ask(prompts) -> dict[tuple, list[int]]:
        wanted = [(name, one) for one in prompts for name in (None, "a", "b") if (name, one) not in answers]
        core = make(load_model(model_folder, "float32"), adapter_folders, max_batch_size=8)
        for place, (name, prompt) in enumerate(wanted):
            core.add(Request(str(place), prompt, SamplingParams(NUM_NEW), name))
        found = run(core)
        answers.update({key: found[str(place)] for place, key in enumerate(wanted)})
        return answers

    return ask


def test_stop_rules_and_named_logprobs_hold_among_accepted_draft_tokens(model, model_folder, prompts):
    own = greedy(model, prompts[1])
    samplings = [
        SamplingParams(NUM_NEW, stop_token_ids=(own[9],), logprob_token_ids=(5, 6)),
        SamplingParams(NUM_NEW, stop_token_ids=(own[4], own[9]), min_tokens=7),
        SamplingParams(NUM_NEW, allowed_token_ids=tuple(own[:8])),
    ]

    def answer(**changes):
        core = make(model, **changes)
        for place, sampling in enumerate(samplings):
            core.add(Request(str(place), prompts[1], sampling))
        return run(core), core.stats()

    found, stats = answer(speculation=exact_draft(model_folder))
    assert found == answer()[0] and stats["speculation"]["accepted"] > 0
    assert found["0"] == own[: own.index(own[9])] and len(found["1"]) >= 7 and set(found["2"]) <= set(own[:8])


SIZES = [(8, 512, None), (8, 7, 240), (3, 16, 80), (1, 5, None), (8, 33, 128)]
"""Batch size, prefill budget and cache size."""


@pytest.mark.parametrize(("rows", "prefill", "cache"), SIZES)
@pytest.mark.parametrize(
    "proposer",
    ["oracle", "prompt_lookup", "noisy", *(pytest.param(one, marks=pytest.mark.slow) for one in ("twin", "stranger"))],
)
def test_greedy_output_is_independent_of_batching(
    model, adapter_folders, draft_folders, prompts, reference, rows, prefill, cache, proposer
):
    """Varies batch size, chunk size, cache size, adapters and cancellations."""
    source, expected = random.Random(f"{rows} {prefill} {proposer}"), reference(prompts)
    sizes = {"max_batch_size": rows, "max_prefill_tokens": prefill, "cache_tokens": cache}
    folder = draft_folders.get(proposer)
    speculation = Draft(model=str(folder), num_tokens=5) if folder else PromptLookup(max_matching_ngram_size=1)
    core = make(model, adapter_folders, speculation=speculation, **sizes)
    if proposer == "oracle":
        core.enable_speculation(Oracle(expected), 6)
    found = in_company(core, prompts, source, max_steps=5)
    assert found == [(key, expected[key]) for key, _ in found]
    stats = core.stats()
    assert stats["free_blocks"] == stats["num_blocks"]
    assert stats["speculation"]["proposed"] > 0
    if proposer in ("oracle", "twin", "noisy"):
        assert stats["speculation"]["accepted"] > 5
    if cache == 128 and proposer == "stranger":
        assert stats["preemptions"] > 0


def test_reference_completions_match_transformers(model, prompts, reference):
    for place in (3, 9):
        assert reference(prompts)[None, prompts[place]] == greedy(model, prompts[place])


def test_exact_draft_is_always_accepted_and_saves_steps(model, model_folder, prompts):
    """Full acceptance also shows that the draft model's KV cache is correct in every block."""

    def steps(core) -> int:
        core.add(Request("a", prompts[3], SamplingParams(30, logit_bias=((STOP[0], -1e9),))))
        num_steps = 0
        while core.has_unfinished_requests:
            num_steps += 1
            core.step()
        return num_steps

    plain, speculating = make(model), make(model, speculation=exact_draft(model_folder))
    assert steps(plain) == 30
    assert steps(speculating) < 12
    verify = speculating.stats()["speculation"]
    assert verify["acceptance"] == 1.0
    assert verify["active"]
    json.dumps(verify)


def test_draft_model_prefills_a_long_prompt_in_chunks(model, model_folder, prompts):
    prompt = prompts[3] * 3
    core = make(model, speculation=exact_draft(model_folder), max_length=200, max_prefill_tokens=16)
    core.add(Request("a", prompt, SamplingParams(NUM_NEW)))
    core.add(Request("b", prompt, SamplingParams(NUM_NEW)))
    answers = run(core)
    assert answers["a"] == answers["b"] == greedy(model, prompt)
    assert core.stats()["speculation"]["acceptance"] == 1.0


def test_completion_ends_where_it_would_without_speculation(model, model_folder, prompts):
    """At `max_tokens`, at `max_length`, and at a proposed stop token."""
    drafted = Draft(model=str(model_folder), num_tokens=8)
    for sampling, max_length in ((SamplingParams(7), 80), (SamplingParams(99), 24), (SamplingParams(99), 80)):
        requests = Request("a", prompts[1], sampling)
        verify = []
        for core in (
            make(model, max_length=max_length),
            make(model, speculation=drafted, max_length=max_length),
        ):
            core.add(requests)
            events = []
            while core.has_unfinished_requests:
                events += [outcome for _, outcome in core.step()]
            verify.append(events)
        assert verify[0] == verify[1]
        assert [event.finish_reason for event in verify[0][:-1]] == [None] * (len(verify[0]) - 1)


SAMPLINGS = {
    "drawn": SamplingParams(NUM_NEW, temperature=0.7, seed=3),
    "cut": SamplingParams(NUM_NEW, temperature=1.0, top_k=9, top_p=0.9, min_p=0.02, seed=4),
    "penalties": SamplingParams(NUM_NEW, repetition_penalty=1.3, frequency_penalty=0.4, presence_penalty=0.2),
    "bias": SamplingParams(NUM_NEW, logit_bias=((70, 3.0), (STOP[0], -1e9))),
    "logprobs": SamplingParams(NUM_NEW, logprobs=3, prompt_logprobs=1),
    "all": SamplingParams(
        NUM_NEW, temperature=0.5, seed=5, repetition_penalty=1.1, logit_bias=((80, 2.0),), logprobs=1
    ),
}


@pytest.mark.parametrize("name", SAMPLINGS)
def test_seeds_penalties_biases_and_logprobs_are_unchanged(model, model_folder, prompts, name):
    verify = []
    for speculation in (None, exact_draft(model_folder), PromptLookup(max_matching_ngram_size=1)):
        core = make(model, speculation=speculation)
        for place in (0, 3, 9):
            core.add(Request(str(place), prompts[place], SAMPLINGS[name]))
        events = defaultdict(list)
        while core.has_unfinished_requests:
            for request_id, outcome in core.step():
                assert not isinstance(outcome, LmrayError)
                events[request_id].append(outcome)
        verify.append(events)
        if speculation is not None:
            assert core.stats()["speculation"]["proposed"] > 0
    for events in verify[1:]:
        for place in ("0", "3", "9"):
            assert [one.token_id for one in events[place]] == [one.token_id for one in verify[0][place]]
            for one, other in zip(events[place], verify[0][place], strict=True):
                assert (one.logprob is None) == (other.logprob is None)
                if one.logprob is not None:
                    assert one.logprob.logprob == pytest.approx(other.logprob.logprob, abs=1e-4)
                assert (one.prompt_logprobs is None) == (other.prompt_logprobs is None)


def test_structured_output_is_unchanged(model, model_folder, prompts):
    pytest.importorskip("llguidance")
    schema = {"type": "object", "properties": {"n": {"enum": ["aaaa", "bbbb"]}}, "required": ["n"]}
    grammar = json.dumps({"grammars": [{"name": "json_schema", "json_schema": schema}]})
    verify = []
    for speculation in (None, exact_draft(model_folder), PromptLookup(max_matching_ngram_size=1)):
        core = make(model, speculation=speculation, tokenizer=tiny_tokenizer())
        for place in (0, 3):
            core.add(Request(str(place), prompts[place], SamplingParams(30, grammar=grammar)))
        verify.append(run(core))
    assert verify[0] == verify[1] == verify[2]


NUM_DRAWS = 4000
PLACES = torch.tensor(
    [[0.4, 0.3, 0.2, 0.1], [0.05, 0.05, 0.6, 0.3], [0.25, 0.25, 0.25, 0.25], [0.7, 0.1, 0.1, 0.1]], dtype=torch.double
)
"""Probabilities of four tokens after the prompt and after each of three draft tokens."""


@pytest.mark.parametrize("proposed", [(0, 2, 3), (3, 0, 1)], ids=["likely", "unlikely"])
def test_samples_follow_the_target_distribution_for_any_draft(proposed):
    """Checked per position, over the samples that reach it; rejected tokens are never emitted."""
    rows = [
        (RequestState(Request(str(seed), (0,), SamplingParams(9, 1.0, seed=seed)), 64), proposed)
        for seed in range(NUM_DRAWS)
    ]
    for row, _ in rows:
        row.start_prefill_timer()
    drawn = BatchSampler(NO_STOP).verify(rows, PLACES.log().repeat(NUM_DRAWS, 1))
    verify = [tuple(one.token_id for one in outcomes) for outcomes in drawn]
    assert all(row.num_computed_tokens == len(tokens) - 1 for (row, _), tokens in zip(rows, verify, strict=True))
    num_reached = NUM_DRAWS
    for place, probabilities in enumerate(PLACES):
        reached = Counter(tokens[place] for tokens in verify if len(tokens) > place)
        assert sum(reached.values()) == num_reached
        observed = [reached[token] for token in range(4)]
        assert chisquare(observed, (probabilities * num_reached).tolist()).pvalue > 0.001, (place, observed)
        num_reached = reached[proposed[place]] if place < len(proposed) else 0
    assert all(tokens[:-1] == proposed[: len(tokens) - 1] for tokens in verify)


def test_nan_logits_fail_the_request_only_when_reached():
    logits = PLACES.log().clone()
    logits[2] = torch.nan

    def verify(*proposed: int):
        row = RequestState(Request("a", (0,), SamplingParams(9)), 64)
        row.start_prefill_timer()
        [outcomes] = BatchSampler(NO_STOP).verify([(row, proposed)], logits)
        return outcomes

    assert [one.token_id for one in verify(1, 2, 3)] == [0]
    first, second, third = verify(0, 2, 0)
    assert (first.token_id, second.token_id) == (0, 2)
    assert isinstance(third, LmrayError) and "the model produced NaN" in str(third)


def test_draft_with_another_vocabulary_is_rejected(model, model_folder, tmp_path):
    other = tiny_model_folder(tmp_path / "other", vocab_size=300)
    with pytest.raises(ConfigError, match=r"has a vocabulary of 300\n  allowed: 264") as caught:
        make(model, speculation=Draft(model=str(other)))
    assert caught.value.where == "engine.speculation.model"
    swapped = tiny_model_folder(tmp_path / "swapped")
    tokenizer = json.loads((swapped / "tokenizer.json").read_text(encoding="utf-8"))
    vocabulary = tokenizer["model"]["vocab"]
    first, second = list(vocabulary)[10:12]
    vocabulary[first], vocabulary[second] = vocabulary[second], vocabulary[first]
    (swapped / "tokenizer.json").write_text(json.dumps(tokenizer), encoding="utf-8")
    config = Native(speculation=Draft(model="small"), max_length=80)
    with torch.device("meta"):
        empty = transformers.AutoModelForCausalLM.from_config(model.config)
    with pytest.raises(ConfigError, match="different tokenizer"):
        config.with_draft(swapped).check(empty, {})
    config.with_draft(model_folder).check(empty, {})
    assert config.draft == "small"
    assert config.with_draft(swapped).draft == str(swapped)
    assert Native().draft is None and Native(speculation=PromptLookup()).draft is None


def test_unresolved_or_unsupported_draft_is_rejected(model, tmp_path):
    with pytest.raises(ConfigError, match=r"`smollm2-135m` was not resolved.*endpoints"):
        make(model, speculation=Draft(model="smollm2-135m"))
    verify = {"vocab_size": 264, "n_embd": 32, "n_layer": 1, "n_head": 4}
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**verify)).save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match="draft model: GPT2LMHeadModel"):
        make(model, speculation=Draft(model=str(tmp_path)))
    transformers.T5Config(vocab_size=264).save_pretrained(tmp_path)
    with pytest.raises(ArtifactError, match="is an encoder-decoder model"):
        make(model, speculation=Draft(model=str(tmp_path)))


def test_slot_core_rejects_speculation(model):
    model.model.layers[1].mlp.register_forward_hook(lambda *_: None)
    config = Native(speculation=PromptLookup(), max_length=80)
    with pytest.raises(ConfigError, match=r"speculative decoding.*LlamaMLP has hooks") as caught:
        config.make_core(model, stop_token_ids=STOP)
    assert caught.value.where == "engine.speculation"
    with pytest.raises(ConfigError, match="LlamaMLP has hooks"):
        config.check(model, {})
    with torch.device("meta"):
        config.check(transformers.AutoModelForCausalLM.from_config(tiny_config(dtype="bfloat16")), {})


def test_stats_omit_speculation_when_it_is_off(model):
    assert "speculation" not in make(model).stats()
    verify = make(model, speculation=PromptLookup()).stats()["speculation"]
    assert verify == {"proposed": 0, "accepted": 0, "acceptance": None, "gain": None, "active": False}


def test_speculation_config_is_decoded_and_errors_name_their_field():
    found = decode(Native, Document("job", {"speculation": {"name": "draft", "model": "smollm2-135m"}}))
    assert found.speculation == Draft(model="smollm2-135m", num_tokens=4)
    assert decode(Native, Document("job", {"speculation": "prompt_lookup"})).speculation == PromptLookup()
    assert decode(Native, Document("job", {"speculation": None})).speculation is None
    for wrong, where in (
        ({"name": "promt_lookup"}, "speculation"),
        ({"name": "draft"}, "speculation.model"),
        ({"name": "prompt_lookup", "num_tokens": 0}, "speculation.num_tokens"),
    ):
        with pytest.raises(ConfigError) as caught:
            decode(Native, Document("job", {"speculation": wrong}))
        assert [problem.where for problem in caught.value.problems] == [f"job: {where}"]
