"""Remote engines: request bodies and response parsing."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import contextmanager
from hashlib import sha256
from typing import Any

import httpx
import pytest
from pydantic import ValidationError

from lmray.errors import ArtifactError, CapacityError, ConfigError, DataError
from lmray.inference.engines._gather import complete_on
from lmray.inference.engines._native.grammar import GrammarBackend
from lmray.inference.engines._remote.completions import TokenIdCodec
from lmray.inference.engines.base import TokenEvent
from lmray.inference.engines.native import Native
from lmray.inference.engines.openai import Openai
from lmray.inference.protocol.guided import JsonSchema, ResponseFormat, make_grammar
from lmray.inference.protocol.messages import Function
from lmray.inference.protocol.tool_formats import TAGGED
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.inference.engines.conftest import NUM_NEW, STOP
from tests.unit.inference.engines.remote import MAX_LENGTH, Scripted, chunk, events, request, run
from tests.unit.inference.engines.vllm_server import NAME, VllmServer

SAMPLINGS: dict[str, dict[str, Any]] = {
    "greedy": {},
    "drawn": {"temperature": 0.8, "top_p": 0.9, "top_k": 40, "min_p": 0.01, "seed": 7},
    "penalised": {"repetition_penalty": 1.3, "frequency_penalty": 0.4, "presence_penalty": 0.2},
    "biased": {"logit_bias": ((70, 30.0), (71, -5.0))},
    "stopped": {"logit_bias": ((STOP[0], 100.0),), "logprobs": 1},
    "told": {"logprobs": 3},
    "told alone": {"logprobs": 0},
    "read": {"prompt_logprobs": 2, "logprobs": 1, "max_tokens": 3},
    "only read": {"prompt_logprobs": 0, "max_tokens": 0},
    "one": {"max_tokens": 1},
    "more than fits": {"max_tokens": MAX_LENGTH - 1},
}


@pytest.mark.parametrize("sampling", SAMPLINGS.values(), ids=SAMPLINGS)
def test_remote_events_match_the_native_engine_for_all_sampling_parameters(vllm, empty, model, prompts, sampling):
    native = Native(max_batch_size=4, max_length=MAX_LENGTH).start(model, stop_token_ids=STOP, threads=1)

    async def ask_native():
        try:
            return [await events(native, request(prompt, **sampling)) for prompt in prompts]
        finally:
            await native.close()

    async def ask(engine):
        return [await events(engine, request(prompt, **sampling)) for prompt in prompts]

    wanted = asyncio.run(ask_native())
    for got, own in zip(run(vllm[1], empty, ask), wanted, strict=True):
        assert [plain(event) for event in got] == [plain(event) for event in own]
        assert [numbers(event) for event in got] == [pytest.approx(numbers(event), abs=1e-4) for event in own]


def plain(event: TokenEvent) -> tuple[Any, ...]:
    """An event without its floating-point values."""
    told = [event.logprob, *(event.prompt_logprobs or ())]
    tokens = [one and (one.token_id, [token for token, _ in one.top]) for one in told]
    return event.token_id, event.finish_reason, event.prompt_logprobs is None, tokens


def numbers(event: TokenEvent) -> list[float]:
    told = [one for one in (event.logprob, *(event.prompt_logprobs or ())) if one is not None]
    return [value for one in told for value in (one.logprob, *(logprob for _, logprob in one.top))]


def test_all_sampling_parameters_are_sent_explicitly(vllm, empty):
    server, url = vllm
    run(url, empty, lambda engine: events(engine, request()))
    assert server.bodies[-1] == {
        "model": NAME, "prompt": [5, 6, 7], "max_tokens": NUM_NEW, "temperature": 0.0, "top_p": 1.0, "top_k": 0,
        "min_p": 0.0, "repetition_penalty": 1.0, "frequency_penalty": 0.0, "presence_penalty": 0.0, "stream": True,
        "stop_token_ids": list(STOP), "return_token_ids": True, "cache_salt": sha256(b"salt").hexdigest(),
        "stream_options": {"include_usage": True},
    }  # fmt: skip


def test_one_token_comes_whole_and_still_has_the_time_of_its_prefill(vllm, empty):
    server, url = vllm

    async def ask(engine):
        return [await events(engine, request(max_tokens=num, logprob_token_ids=(70, 71))) for num in (2, 1)]

    (streamed, _), [whole] = run(url, empty, ask)
    assert [body["stream"] for body in server.bodies[-2:]] == [True, False]
    assert (whole.token_id, whole.finish_reason) == (streamed.token_id, "length")
    assert dict(whole.logprob.top) == pytest.approx(dict(streamed.logprob.top), abs=1e-5)
    assert whole.prefill_s > 0


def test_a_rollout_comes_whole_if_it_fits_the_read_timeout(vllm, empty):
    server, url = vllm

    async def ask(engine):
        streamed = await events(engine, request(logprobs=0))
        return streamed, await complete_on(engine, None, request(logprobs=0))

    for timeout_s, is_streamed in ((300.0, False), (NUM_NEW - 1.0, True)):
        streamed, whole = run(url, empty, ask, read_timeout_s=timeout_s)
        assert server.bodies[-1]["stream"] is is_streamed
        assert [plain(event) for event in whole] == [plain(event) for event in streamed]


def test_json_schema_keeps_its_whitespace_bound_and_an_unknown_grammar_is_rejected(empty):
    server = Scripted(chunk(token_ids=[70], finish_reason="length"))
    schema = {"type": "object", "properties": {"city": {"type": "string"}}}
    wanted = ResponseFormat(type="json_schema", json_schema=JsonSchema(name="place", schema=schema))

    async def ask(engine):
        await events(engine, request(grammar=make_grammar(wanted)))
        for grammar in ('start: "a"', "[]", '{"grammars": [{}, {}]}'):
            with pytest.raises(DataError, match="JSON schema"):
                await events(engine, request(grammar=grammar))

    with listening(server.app()) as url:
        run(url, empty, ask)
    (body,) = server.bodies
    sent = body["structured_outputs"]["json"]
    guidance = sent.pop("x-guidance")
    assert sent == schema and not guidance["whitespace_flexible"] and guidance["key_separator"].endswith("{0,20}")


def test_grammar_may_end_with_any_stop_token_on_a_server_that_knows_only_the_tokenizers():
    tokenizer, end_of_turn = tiny_tokenizer(), 0
    grammar = TAGGED.make_grammar([Function(name="f", parameters={}, strict=True)], required=False, several=False)
    body = TokenIdCodec(request(grammar=grammar), (end_of_turn, tokenizer.eos_token_id)).make_body("model")
    backend = GrammarBackend(tokenizer, len(tokenizer), [tokenizer.eos_token_id])
    for lark, may_stop in ((grammar, False), (body["structured_outputs"]["grammar"], True)):
        matcher = backend.make_matcher(lark)
        matcher.accept_token(tokenizer.convert_tokens_to_ids("a"))
        assert matcher.compute_mask()[[end_of_turn, tokenizer.eos_token_id]].tolist() == [may_stop, True]


@pytest.mark.parametrize(
    ("template", "found"), [("helper", "the same name"), ("{nam}", "not a valid template"), ("{", "not a valid")]
)
def test_invalid_adapter_name_templates_are_rejected(template, found):
    with pytest.raises(ValidationError, match=found):
        Openai(url="http://x", model="m", adapters=template)


def test_adapters_load_by_path_and_unload_after_their_last_request(vllm, empty, adapter_folders, prompts, expected):
    server, url = vllm

    async def ask(engine):
        await engine.add_adapter("a@1", adapter_folders["a"])
        answer = engine.submit(request(prompts[0], "long", "a@1"))
        got = [(await anext(answer)).token_id]
        leaving = asyncio.ensure_future(engine.remove_adapter("a@1"))
        await asyncio.sleep(0)
        with pytest.raises(ArtifactError, match="unknown adapter `a@1`"):
            await events(engine, request(adapter="a@1", name="late"))
        with pytest.raises(ArtifactError, match="is not loaded"):
            await engine.remove_adapter("a@1")
        with pytest.raises(ArtifactError, match="already loaded"):
            await engine.add_adapter("a@1", adapter_folders["a"])
        assert named(server) == ["a@1"]
        got += [event.token_id async for event in answer if event.token_id is not None]
        await leaving
        return got

    assert run(url, empty, ask) == expected["a"][0]
    assert server.adapters == {}


def named(server: VllmServer) -> list[str]:
    """The handles of the server's adapters, without the digest suffix."""
    return [name.rpartition("-")[0] for name in server.adapters]


def test_retrained_folder_gets_a_new_server_name(model_folder, empty, adapter_folders, prompts, expected, tmp_path):
    folder = tmp_path / "out"

    async def ask(engine):  # the server retains the adapter
        await engine.add_adapter(str(folder), folder)
        return [event.token_id for event in await events(engine, request(prompts[0], adapter=str(folder)))]

    found = {}
    with listening(VllmServer(model_folder, STOP).app()) as url:
        for name in ("a", "b"):
            shutil.copytree(adapter_folders[name], folder, dirs_exist_ok=True)
            found[name] = [token_id for token_id in run(url, empty, ask) if token_id is not None]
    assert found == {name: expected[name][0] for name in ("a", "b")}


def test_adapter_lost_by_the_server_is_reloaded(vllm, empty, adapter_folders, prompts, expected):
    server, url = vllm

    async def ask(engine):
        await engine.add_adapter("a", adapter_folders["a"])
        async with httpx.AsyncClient() as client:
            await client.post(f"{url}/v1/unload_lora_adapter", json={"lora_name": next(iter(server.adapters))})
        assert not server.adapters
        answer = await events(engine, request(prompts[0], adapter="a"))
        await engine.remove_adapter("a")
        return [event.token_id for event in answer if event.token_id is not None]

    assert run(url, empty, ask) == expected["a"][0]


def test_unservable_adapters_are_rejected(vllm, empty, adapter_folders, model_folder):
    server, url = vllm

    async def ask(engine):
        with pytest.raises(ArtifactError, match=r"adapter_config.json"):
            await engine.add_adapter("a", model_folder)
        await engine.add_adapter("a", adapter_folders["a"])
        with pytest.raises(CapacityError, match="1 adapters"):
            await engine.add_adapter("b", adapter_folders["b"])
        await engine.remove_adapter("a")
        await engine.add_adapter("b", adapter_folders["b"])
        (name,) = server.adapters
        await engine.remove_adapter("b")
        server.adapters[name] = "another place"
        with pytest.raises(ArtifactError, match="has already been loaded"):
            await engine.add_adapter("b", adapter_folders["b"])
        server.adapters[name] = str(adapter_folders["b"])
        await engine.add_adapter("b", adapter_folders["b"])  # loaded by an earlier process
        del server.adapters[name]
        await engine.remove_adapter("b")
        return engine.stats()["adapters"]

    assert run(url, empty, ask, max_adapters=1) == []


def test_server_without_runtime_lora_loading_is_reported(model_folder, empty, adapter_folders):
    def ask(engine):
        return engine.add_adapter("a", adapter_folders["a"])

    server = VllmServer(model_folder, STOP, loads=False)
    with listening(server.app()) as url, pytest.raises(ArtifactError, match="VLLM_ALLOW_RUNTIME_LORA_UPDATING"):
        run(url, empty, ask)


def test_preloaded_adapters_are_addressed_by_template(empty, adapter_folders):
    server = Scripted(chunk(token_ids=[70], finish_reason="length"))

    async def ask(engine):
        with pytest.raises(ArtifactError, match="the server has no model `other`\n  allowed: helper, lmray-base"):
            await engine.add_adapter("other@1", adapter_folders["a"])
        await engine.add_adapter("helper@1", adapter_folders["a"])
        await events(engine, request(adapter="helper@1"))
        await engine.remove_adapter("helper@1")

    with listening(server.app()) as url:
        run(url, empty, ask, adapters="{name}")
    assert server.bodies[-1]["model"] == "helper"


@contextmanager
def gateway(model_folder):
    """lmray's own endpoint over the native engine."""
    tokenizer = load_tokenizer(model_folder)
    config = Native(max_batch_size=4, max_length=MAX_LENGTH)
    native = config.start(load_model(model_folder, "float32"), stop_token_ids=STOP, threads=1, tokenizer=tokenizer)

    class Backend:
        stream = staticmethod(native.submit)

        async def adapters(self):
            return ()

    with listening(make_app(Backend(), tokenizer, GatewaySettings(NAME, MAX_LENGTH))) as url:
        yield url
    asyncio.run(native.close())


def test_text_only_server_gives_the_same_text(model_folder, empty, model, prompts):
    tokenizer = load_tokenizer(model_folder)
    biases = tuple((token, 50.0 * (token % 3)) for token in range(68, 130))  # force valid text
    asked = [request(prompt, logit_bias=biases, max_tokens=12, repetition_penalty=1.5) for prompt in prompts]
    native = Native(max_length=MAX_LENGTH).start(model, stop_token_ids=STOP, threads=1)

    async def ask_native():
        try:
            return [await events(native, one) for one in asked]
        finally:
            await native.close()

    def decode(found: list[TokenEvent]) -> str:
        return str(tokenizer.decode([event.token_id for event in found if event.token_id is not None]))

    async def ask(engine):
        with pytest.raises(DataError, match="log-probabilities"):
            await events(engine, request(logprobs=1))
        assert not engine.capabilities.exact_tokens
        return [await events(engine, one) for one in asked]

    wanted = asyncio.run(ask_native())
    with gateway(model_folder) as url:
        found = run(f"{url}/v1/", empty, ask, tokenizer, tokens="text")
    assert [decode(one) for one in found] == [decode(one) for one in wanted]
    assert len({decode(one) for one in wanted}) > 1
    assert [one[-1].finish_reason for one in found] == [one[-1].finish_reason for one in wanted]


def test_check_needs_no_server(empty, adapter_folders, model_folder):
    config = Openai(url="http://nowhere", model="m", max_length=512)
    config.check(empty, adapter_folders)
    with pytest.raises(ArtifactError, match="cannot be read"):
        config.check(empty, {"model": model_folder})
    with pytest.raises(ConfigError, match="context length of LlamaForCausalLM"):
        Openai(url="http://nowhere", model="m", max_length=4096).check(empty, {})
