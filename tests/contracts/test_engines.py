"""The engine contract: greedy tokens equal those of `transformers`, however requests are batched.

`vllm` and `openai` run on a fake server; the slow `real vllm` holds that to the real one.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from transformers import LlamaForCausalLM

from lmray.component_types import ENGINES
from lmray.errors import ArtifactError, ConfigError, ContextLengthError, DataError
from lmray.inference.engines._native.grammar import json_grammar
from lmray.inference.engines.base import EngineConfig, Request, SamplingParams
from lmray.inference.protocol.messages import Function
from lmray.inference.protocol.tool_formats import TAGGED, parse_tool_calls
from lmray.models.loading.load import get_stop_token_ids, load_empty_model, load_model, load_tokenizer
from lmray.models.spec import ModelSpec
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_adapter_folder, tiny_config, tiny_model_folder
from tests.unit.inference.engines import vllm_command
from tests.unit.inference.engines.llama_server import find_llama_cpp
from tests.unit.inference.engines.vllm_server import NAME, VllmServer
from tests.vllm.program import HEADS, VARIABLES, make_engine

REAL = "real vllm"
NUM_NEW, MAX_LENGTH = 16, 128
LENGTHS = (7, 1, 33, 12)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    root = tmp_path_factory.mktemp("engines")
    model = tiny_model_folder(root / "model", **HEADS)
    adapters = {name: tiny_adapter_folder(model, root / name, seed=seed) for seed, name in enumerate("ab", 1)}
    return {None: model, **adapters}


@pytest.fixture(scope="module")
def stops(folders) -> tuple[int, ...]:
    return get_stop_token_ids(load_model(folders[None], "float32"), load_tokenizer(folders[None]))


@pytest.fixture(scope="module")
def prompts() -> list[tuple[int, ...]]:
    source = random.Random(4)
    return [tuple(source.randrange(3, 259) for _ in range(length)) for length in LENGTHS]


@pytest.fixture(scope="module")
def expected(folders, prompts, stops) -> dict[str | None, list[list[int]]]:
    def greedy(model, prompt: tuple[int, ...]) -> list[int]:
        ids = torch.tensor([prompt])
        engine_fields = {"attention_mask": torch.ones_like(ids), "max_new_tokens": NUM_NEW, "do_sample": False}
        complete = model.generate(ids, **engine_fields, eos_token_id=list(stops), pad_token_id=0)[
            0, len(prompt) :
        ].tolist()
        return complete[:-1] if complete[-1] in stops else complete

    answers = {}
    for name, folder in folders.items():
        base = load_model(folders[None], "float32")
        model = base if name is None else PeftModel.from_pretrained(base, folder)
        answers[name] = [greedy(model, prompt) for prompt in prompts]
    assert answers["a"] != answers["b"] != answers[None] != answers["a"], "adapters that do not show prove nothing"
    return answers


@pytest.fixture(scope="module")
def server(folders, stops):
    """URL of a server for the remote engines and for the fake vLLM command."""
    with listening(VllmServer(folders[None], stops, max_length=MAX_LENGTH).app()) as url:
        yield url


@dataclass
class Running:
    """An engine with both adapters, on its own event loop."""

    column: str
    """Its column in the table of engines."""
    config: EngineConfig
    engine: Any
    loop: asyncio.Runner

    def run(self, ask: Callable[[Any], Any]) -> Any:
        return self.loop.run(ask(self.engine))


def make_fields(name: str, request, patch: pytest.MonkeyPatch, folder: Path) -> dict[str, Any]:
    """Engine-specific config fields."""
    if name == "openai":
        return {"url": request.getfixturevalue("server"), "model": NAME}
    if name == "vllm":
        patch.setenv("FAKE_VLLM_UPSTREAM", request.getfixturevalue("server"))
        patch.setenv("FAKE_VLLM_NOTES", str(folder / "notes.json"))
        return {"python": str(vllm_command.install(folder))}
    if name == REAL:
        for variable, value in VARIABLES.items():
            patch.setenv(variable, value)
        engine = make_engine(arguments=["--enforce-eager", "--block-size", "32"])  # no prompt here fills a CPU's 128
        return {field: value for field, value in engine.items() if field != "name"}
    return {"gguf_type": "f32", "programs": find_llama_cpp()} if name == "llama_cpp" else {}


# `auto` and `best_available` stand for another engine.
GENERATING = [name for name in ENGINES.names() if name not in ("auto", "best_available", "pooling")]


@pytest.fixture(scope="module", params=[*GENERATING, pytest.param(REAL, marks=pytest.mark.slow)])
def running(request, folders, stops, tmp_path_factory):
    """One start for all tests, since a real server takes a minute."""
    name = request.param.removeprefix("real ")
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner() as loop:
        own = make_fields(request.param, request, patch, tmp_path_factory.mktemp("engine"))
        config = ENGINES.load(name)(max_batch_size=4, max_adapters=2, max_length=MAX_LENGTH, **own)
        tokenizer = load_tokenizer(folders[None])
        engine = config.start(load_for(config, folders[None]), stop_token_ids=stops, threads=1, tokenizer=tokenizer)
        try:
            for adapter in "ab":
                loop.run(engine.add_adapter(adapter, folders[adapter]))
            yield Running(name, config, engine, loop)
            for adapter in "ab":
                loop.run(engine.remove_adapter(adapter))
        finally:
            loop.run(engine.close())


def load_for(config, folder):
    return load_model(folder, "float32") if config.needs_weights else load_empty_model(folder, dtype="float32")


async def complete(engine, prompt: tuple[int, ...], adapter: str | None, name: str = "request") -> list[int]:
    request = Request(name, prompt, SamplingParams(NUM_NEW), adapter)
    return [event.token_id async for event in engine.submit(request) if event.token_id is not None]


def test_single_request_matches_transformers(running, folders, prompts, expected):
    async def ask(engine):
        return {name: [await complete(engine, prompt, name) for prompt in prompts] for name in folders}

    assert running.run(ask) == expected


@pytest.mark.parametrize("adapter", [None, "a"])
def test_ragged_batch_matches_transformers(running, prompts, expected, adapter):
    async def ask(engine):
        asked = (complete(engine, prompt, adapter, str(place)) for place, prompt in enumerate(prompts))
        return await asyncio.gather(*asked)

    assert running.run(ask) == expected[adapter]


def test_mixed_adapters_beyond_the_batch_size_match_transformers(running, folders, prompts, expected):
    wanted = [(place, name) for place in range(len(prompts)) for name in folders]

    async def ask(engine):
        asked = (complete(engine, prompts[place], name, f"{place} {name}") for place, name in wanted)
        return await asyncio.gather(*asked)

    answers = running.run(ask)
    assert answers == [expected[name][place] for place, name in wanted]


def test_invalid_requests_are_rejected_and_the_engine_survives(running, prompts, expected):
    async def ask(engine):
        with pytest.raises(ContextLengthError):
            await complete(engine, (5,) * MAX_LENGTH, None)
        with pytest.raises(ArtifactError):
            await complete(engine, prompts[0], "c")
        return await complete(engine, prompts[0], "b")

    assert running.run(ask) == expected["b"][0]


def test_check_needs_no_weights(running, folders):
    config = running.config
    with torch.device("meta"):
        model = LlamaForCausalLM(tiny_config(**HEADS))
    config.check(model, {name: folder for name, folder in folders.items() if name is not None})
    with pytest.raises(ArtifactError):
        config.check(model, {"model": folders[None]})
    with pytest.raises(ConfigError):
        config.model_copy(update={"max_length": 10**6}).check(model, {})


def test_engine_reports_capabilities_and_stats(running, prompts):
    async def ask(engine):
        before = engine.stats()["generated_tokens"]
        num_generated = len(await complete(engine, prompts[0], None))
        return engine.capabilities, engine.stats(), before + num_generated

    capabilities, stats, total = running.run(ask)
    assert (capabilities.max_batch_size, capabilities.max_adapters, capabilities.max_length) == (4, 2, MAX_LENGTH)
    assert capabilities.vocab_size == 264
    promised = {"waiting": 0, "running": 0, "adapters": ["a", "b"], "generated_tokens": total, "failure": None}
    assert promised.items() <= stats.items()
    assert isinstance(stats["forward"], str)
    json.dumps(stats)


async def collect(engine, prompt, adapter: str | None = None, name: str = "request", **sampling) -> list[Any]:
    request = Request(name, tuple(prompt), SamplingParams(**{"max_tokens": NUM_NEW, **sampling}), adapter, "a@b/c")
    return [event async for event in engine.submit(request)]


def test_logprobs_match_transformers_beside_other_requests_and_after_aborted_ones(running, folders, prompts, expected):
    async def ask(engine):
        aborted = engine.submit(Request("aborted", prompts[1], SamplingParams(60), "b"))
        await anext(aborted)
        await aborted.aclose()
        scored = (collect(engine, prompts[0], name, f"{name}", logprobs=2, prompt_logprobs=1) for name in (None, "a"))
        return await asyncio.gather(*scored, complete(engine, prompts[2], "b"))

    *answers, other = running.run(ask)
    assert other == expected["b"][2]
    for name, events in zip((None, "a"), answers, strict=True):
        model = load_model(folders[None], "float32")
        model = model if name is None else PeftModel.from_pretrained(model, folders[name])
        scores = [*events[0].prompt_logprobs[1:], *(event.logprob for event in events)]
        ids = torch.tensor([prompts[0][0], *(score.token_id for score in scores)])
        with torch.no_grad():
            wanted = model(ids[None, :-1]).logits[0].log_softmax(-1).gather(1, ids[1:, None])[:, 0]
        assert [score.logprob for score in scores] == pytest.approx(wanted.tolist(), abs=1e-3)
        assert all(len(event.logprob.top) == 2 for event in events)


@pytest.fixture(scope="module")
def plain(folders) -> Callable[[Sequence[int]], torch.Tensor]:
    """The log-probabilities of the token after some ids, from `transformers` with the adapter `a`."""
    model = PeftModel.from_pretrained(load_model(folders[None], "float32"), folders["a"])
    return torch.no_grad()(lambda ids: model(torch.tensor([ids])).logits[0, -1].log_softmax(-1))


def test_named_logprobs_match_transformers_beside_requests_for_the_most_likely_ones(running, prompts, plain):
    prompt = prompts[2]
    ranked = plain(prompt).argsort(descending=True).tolist()
    wanted = [
        {"max_tokens": 1, "logprob_token_ids": (ranked[-1], ranked[40], ranked[-1], ranked[3])},
        {"max_tokens": 8, "logprobs": 3},
        {"max_tokens": 1, "logprob_token_ids": tuple(range(256))},
        {"max_tokens": 3, "logprob_token_ids": (9, 0, 70), "logit_bias": ((70, 50.0),), "temperature": 0.5},
        {"max_tokens": 1, "logprob_token_ids": (ranked[0],)},
    ]

    async def ask(engine):
        return await asyncio.gather(*(collect(engine, prompt, "a", str(n), **one) for n, one in enumerate(wanted)))

    for sampling, events in zip(wanted, running.run(ask), strict=True):
        ids = list(prompt)
        for event in events:
            logprobs_V = plain(ids)
            named = sampling.get("logprob_token_ids") or logprobs_V.topk(3).indices.tolist()
            values = [value for _, value in event.logprob.top]
            assert dict(event.logprob.top) == pytest.approx({one: logprobs_V[one].item() for one in named}, abs=1e-3)
            assert values == sorted(values, reverse=True) and len(values) == len(set(named))
            assert event.logprob.logprob == pytest.approx(logprobs_V[event.logprob.token_id].item(), abs=1e-3)
            ids.append(event.logprob.token_id)
        assert events[-1].finish_reason is not None


@pytest.mark.parametrize("sampling", [SamplingParams(3), SamplingParams(1, logprob_token_ids=tuple(range(200)))])
def test_cached_tokens_are_those_of_an_earlier_request_with_the_same_salt(running, sampling):
    prefix = tuple(range(10, 74))

    async def ask(engine):
        counts = []
        for salt, rest in (("x", 5), ("x", 6), ("y", 6)):
            request = Request("request", (*prefix, *[rest] * 9), sampling, "a", f"{salt} {sampling.max_tokens}")
            counts.append(max([event.num_cached_tokens async for event in engine.submit(request)]))
        return counts

    assert running.run(ask) == [0, len(prefix), 0]


def follow_rules(plain, prompt, stops: Sequence[int], sampling: SamplingParams) -> tuple[list[int], str]:
    """The greedy completion and its finish reason."""
    ids: list[int] = []
    while len(ids) < sampling.max_tokens:
        scores = dict(enumerate(plain([*prompt, *ids]).tolist()))
        for token_id, bias in sampling.logit_bias:
            scores[token_id] += bias
        candidates = set(sampling.allowed_token_ids or scores)
        if len(ids) < sampling.min_tokens:
            candidates -= {*stops, *sampling.stop_token_ids}
        best = max(candidates, key=scores.__getitem__)
        if best in sampling.stop_token_ids or (best in stops and not sampling.ignore_eos):
            return ids, "stop"
        ids.append(best)
    return ids, "length"


def test_stop_rules_and_allowed_tokens_hold_in_one_batch(running, prompts, stops, expected, plain):
    prompt = prompts[0]
    third = expected["a"][0][2]
    eager = ((stops[0], 50.0),)
    rules = [
        {"stop_token_ids": (third,)},
        {"logit_bias": eager, "min_tokens": 3},
        {"logit_bias": eager, "min_tokens": 6},
        {"logit_bias": eager, "ignore_eos": True},
        {"logit_bias": eager, "ignore_eos": True, "min_tokens": 2},
        {"logit_bias": ((70, 50.0),), "stop_token_ids": (70,), "ignore_eos": True, "min_tokens": 2},
        {"allowed_token_ids": (200, 17, 18, 90)},
        {"allowed_token_ids": (200, 17, stops[0]), "logit_bias": eager, "min_tokens": 2},
        {"allowed_token_ids": (200, 17, stops[0]), "logit_bias": eager, "min_tokens": 2, "logprob_token_ids": (5,)},
        {},
    ]

    async def ask(engine):
        asked = [collect(engine, prompt, "a", str(n), max_tokens=6, **one) for n, one in enumerate(rules)]
        hot = collect(engine, prompt, "a", temperature=2.0, seed=1, allowed_token_ids=(200, 17, 90))
        return await asyncio.gather(*asked, hot)

    *answers, hot = running.run(ask)
    found = [([one for event in events for one in event.token_ids], events[-1].finish_reason) for events in answers]
    assert found == [follow_rules(plain, prompt, stops, SamplingParams(6, **one)) for one in rules]
    assert len(hot) == NUM_NEW and {event.token_id for event in hot} <= {200, 17, 90}


def test_rules_that_cannot_hold_are_refused_by_name(running, stops):
    async def ask(engine):
        for name in ("logprob_token_ids", "stop_token_ids", "allowed_token_ids"):
            for token_id in (-1, 264):
                with pytest.raises(DataError, match=f"{token_id} is outside the vocabulary, in `{name}`"):
                    await collect(engine, (5,), **{name: (7, token_id)})
        with pytest.raises(DataError, match="allowed_token_ids: has only stop tokens"):
            await collect(engine, (5,), allowed_token_ids=(stops[0], 7), stop_token_ids=(7,), min_tokens=1)
        return await collect(engine, (5,) * (MAX_LENGTH - 2), min_tokens=NUM_NEW)

    assert [event.finish_reason for event in running.run(ask)] == [None, "length"]


def test_tokens_that_are_held_back_are_the_same_and_the_first_has_its_prefill_time(running, prompts):
    async def ask(engine):
        answers = []
        for interval_s in (0.0, 0.05, math.inf):
            sampling = SamplingParams(NUM_NEW, logprobs=1, logit_bias=((2, -100.0),))
            request = Request("request", prompts[0], sampling, "a", stream_interval_s=interval_s)
            answers.append([event async for event in engine.submit(request)])
        return answers

    prompt, *held = running.run(ask)
    for events in held:
        assert [(one.token_id, one.finish_reason) for one in events] == [
            (one.token_id, one.finish_reason) for one in prompt
        ]
        assert [one.logprob.logprob for one in events] == pytest.approx(
            [one.logprob.logprob for one in prompt], abs=1e-3
        )
        assert [one.prefill_s is not None for one in events] == [True] + [False] * (NUM_NEW - 1)


def test_vllm_sends_the_first_token_before_those_that_it_may_hold_back_and_reports_its_kv_cache(running, prompts):
    if running.column != "vllm":
        pytest.skip("about vLLM's protocol")

    async def ask(engine):
        request = Request("request", prompts[0], SamplingParams(NUM_NEW, logit_bias=((2, -100.0),)))
        body = engine._make_codec(request).make_body(NAME, NUM_NEW)
        sizes = [len(choice["token_ids"]) async for choice in engine._server.stream_choices(body)]
        await engine._fetch_metrics()
        return sizes, engine.stats()["kv_cache_usage"]

    sizes, usage = running.run(ask)
    assert sizes in ([1, NUM_NEW - 1], [NUM_NEW]), "the real one joins messages that its sender has fallen behind with"
    assert 0 <= usage <= 1


async def check_sampling(engine, tokenizer) -> None:
    fields = {"temperature": 1.5, "top_k": 50, "top_p": 0.95, "min_p": 0.001, "logit_bias": ((2, -100.0),)}
    fields |= {"repetition_penalty": 1.1, "frequency_penalty": 0.5, "presence_penalty": 0.5}
    first, again, other = [await collect(engine, (5, 6), seed=seed, **fields) for seed in (1, 1, 2)]
    assert first == again != other and len(first) == NUM_NEW


async def check_hot_sampling(engine, tokenizer) -> None:
    assert await collect(engine, (5, 6), temperature=3.0)


async def check_logprobs(engine, tokenizer) -> None:
    (event,) = await collect(engine, (5, 6, 7), max_tokens=1, logprobs=20, prompt_logprobs=0)
    assert (len(event.logprob.top), len(event.prompt_logprobs)) == (20, 3)


async def check_many_named_logprobs(engine, tokenizer) -> None:
    events = await collect(engine, (5,), max_tokens=2, min_tokens=2, logprob_token_ids=tuple(range(129)))
    assert [len(event.logprob.top) for event in events] == [129, 129]


async def check_full_prompt(engine, tokenizer) -> None:
    (event,) = await collect(engine, (5,) * MAX_LENGTH, max_tokens=0, prompt_logprobs=0)
    assert len(event.prompt_logprobs) == MAX_LENGTH


async def generate_text(engine, tokenizer, grammar: str, **sampling) -> str:
    events = await collect(engine, (5,), "a", max_tokens=MAX_LENGTH - 1, grammar=grammar, **sampling)
    assert events[-1].finish_reason == "stop"
    return tokenizer.decode([event.token_id for event in events if event.token_id is not None])


async def check_schema(engine, tokenizer) -> None:
    """However much the model wants line breaks."""
    grammar, (newline,) = json_grammar({"type": "array", "maxItems": 1, "items": {"const": 7}}), tokenizer.encode("\n")
    assert json.loads(await generate_text(engine, tokenizer, grammar, logit_bias=((newline, 30.0),))) in ([], [7])


async def check_tool_call(engine, tokenizer) -> None:
    function = Function(name="f", parameters={"additionalProperties": False}, strict=True)
    spaces = tuple((token_id, 30.0) for token_id in tokenizer.encode(" "))
    grammar = TAGGED.make_grammar([function], required=True, several=False)
    _, (call,) = parse_tool_calls(await generate_text(engine, tokenizer, grammar, logit_bias=spaces))
    assert call["function"] == {"name": "f", "arguments": "{}"}


REQUESTS = {
    "`top_k`, `top_p`, `min_p`, penalties, `logit_bias`, seeds": check_sampling,
    "a temperature above 2, outside endpoints": check_hot_sampling,
    "log-probabilities, also of the prompt": check_logprobs,
    "those of a prompt that fills `max_length`": check_full_prompt,
    "over 128 `logprob_token_ids` for more than one token": check_many_named_logprobs,
    "JSON schemas": check_schema,
    "forced and strict tool calls": check_tool_call,
}
SPECS = {
    "`model.quantization`": {"quantization": "nf4"},
    "`model.rope_scaling`": {"rope_scaling": {"rope_type": "linear", "factor": 2.0}},
}


def read_table() -> dict[str, dict[str, bool]]:
    """By row and engine, whether docs/engines.md says yes."""
    text = (Path(__file__).parents[2] / "docs" / "engines.md").read_text(encoding="utf-8")
    lines = text[text.index("| | `native`") :].partition("\n\n")[0].splitlines()
    (_, *engines), _, *rows = ([cell.strip() for cell in line[1:-1].split("|")] for line in lines)
    answers = {"yes": True, "no": False}
    return {row: {e.strip("`"): answers[cell] for e, cell in zip(engines, cells, strict=True)} for row, *cells in rows}


def test_engine_does_what_the_table_of_engines_says_and_refuses_the_rest(running, folders):
    def is_supported(row: str) -> bool:
        if row == "images":  # tests/vllm/test_images.py sends one
            return running.config.supports_images
        spec = ModelSpec(source="model", **SPECS.get(row, {}))
        try:
            running.config.check_spec(spec)
            if row not in SPECS:
                running.run(lambda engine: REQUESTS[row](engine, tokenizer))
        except DataError:
            return False
        except ValueError:
            if row not in SPECS:
                raise
            return False
        return True

    table, tokenizer = read_table(), load_tokenizer(folders[None])
    assert table.keys() == {*REQUESTS, *SPECS, "images"}
    assert {row: is_supported(row) for row in table} == {row: cells[running.column] for row, cells in table.items()}
