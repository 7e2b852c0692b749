"""What a client of vLLM relies on: its request fields, the model's sampling defaults, errors, usage and `/tokenize`."""

from __future__ import annotations

import copy
import json
import re
from dataclasses import replace

import pytest
from starlette.testclient import TestClient
from tokenizers.processors import TemplateProcessing

from lmray.errors import ArtifactError, ContextLengthError
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.fields import IGNORED_HEADER
from lmray.inference.protocol.formats import MAX_LOGPROBS_PER_RESPONSE
from lmray.inference.protocol.openai import MAX_ALLOWED_TOKENS, parse_request
from lmray.inference.protocol.pooling import EmbeddingRequest
from lmray.inference.protocol.sampling_defaults import read_sampling_defaults, select_sampling_defaults
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.http.test_gateway import sse
from tests.unit.serve.servers import key
from tests.unit.serve.vllm_fields import APPLIED, BODIES, CHAT, HARMLESS, NEEDS, REFUSED, TEXT

RESPONSES = "/v1/responses"
ALL_BODIES = BODIES | {RESPONSES: {"model": "tiny", "input": "hi"}}
DEFAULTS = {"temperature": 0.6, "top_p": 0.95, "top_k": 20, "repetition_penalty": 1.1, "max_new_tokens": 9}
CALL = '<tool_call>{"name": "f", "arguments": {}}</tool_call>'


@pytest.fixture(scope="module")
def tokenizer():
    """It adds a BOS token, and its template reads tools and options."""
    tokenizer = tiny_tokenizer()
    bos = TemplateProcessing(single="<|im_start|> $A", special_tokens=[("<|im_start|>", 1)])
    tokenizer.backend_tokenizer.post_processor = bos
    options = "{{ enable_thinking }}{{ reasoning_effort }}{{ '<tool_call></tool_call>' if tools }}"
    tokenizer.chat_template = options + tokenizer.chat_template
    return tokenizer


@pytest.fixture
def connect(tokenizer):
    def connect(backend: FakeBackend, **settings) -> TestClient:
        return TestClient(
            make_app(backend, tokenizer, GatewaySettings("tiny", MAX_LENGTH, page=False, **settings)),
            base_url="http://127.0.0.1",
        )

    return connect


@pytest.mark.parametrize("path", BODIES)
def test_each_field_of_vllm_is_applied_refused_or_named(connect, ids, path):
    backend = FakeBackend(ids("abc" + CALL * 2))
    client = connect(backend)

    def observe(fields):
        """What the engine and the client get, without ids and times."""
        backend.requests.clear()
        response = client.post(path, json=BODIES[path] | fields)
        assert response.status_code == 200, response.text
        text = re.sub(r'"(id|created)": ?("[^"]*"|\d+)', "", response.text)
        return ([replace(request, id="") for request in backend.requests], text), response.headers.get(IGNORED_HEADER)

    plain, _ = observe({})
    for name, value in APPLIED[path].items():
        before = observe(NEEDS[name])[0] if name in NEEDS else plain
        after, ignored = observe(NEEDS.get(name, {}) | {name: value})
        assert after != before and ignored is None, name
    for name, value in REFUSED[path].items():
        response = client.post(path, json=BODIES[path] | {name: value})
        assert (response.status_code, response.json()["error"]["param"]) == (400, name)
    assert observe(HARMLESS) == (plain, ", ".join(HARMLESS))


@pytest.mark.parametrize("path", ALL_BODIES)
def test_token_fields_reach_the_engine(connect, path):
    backend = FakeBackend()
    client = connect(backend)
    fields = {"stop_token_ids": [7], "min_tokens": 3, "ignore_eos": True, "allowed_token_ids": [5, 7]}
    client.post(path, json=ALL_BODIES[path] | fields)
    sent = backend.requests[0].sampling
    assert (sent.stop_token_ids, sent.min_tokens, sent.ignore_eos, sent.allowed_token_ids) == ((7,), 3, True, (5, 7))
    too_many = [5] * (MAX_ALLOWED_TOKENS + 1)
    refused = [("min_tokens", 9), ("allowed_token_ids", []), ("allowed_token_ids", too_many), ("bad_words", ["a"])]
    for name, value in refused:
        response = client.post(path, json=ALL_BODIES[path] | {"max_tokens": 8, name: value})
        assert (response.status_code, response.json()["error"]["param"]) == (400, name)


def test_min_tokens_holds_back_stop_strings(connect, ids):
    """As in vLLM, a stop string counts if its last character comes after them."""
    client = connect(FakeBackend(ids("aXYbXYc")))
    for stop, min_tokens, expected in (
        (["XY"], 2, "a"),
        (["XY"], 3, "aXYb"),
        (["XY"], 5, "aXYb"),
        (["XY"], 6, "aXYbXYc"),
        (["XYZ", "Y"], 3, "aXYbX"),
        (["cd"], 16, "aXYbXYc"),
    ):
        fields = {"stop": stop, "min_tokens": min_tokens}
        assert client.post(CHAT, json=BODIES[CHAT] | fields).json()["choices"][0]["message"]["content"] == expected
        chunks = sse(client.post(TEXT, json=BODIES[TEXT] | fields | {"stream": True}).text)[:-1]
        assert "".join(chunk["choices"][0]["text"] for chunk in chunks) == expected


def test_cache_salt_divides_the_cache_of_one_key(connect):
    backend = FakeBackend()
    client = connect(backend, keys=(key("ana"), key("bo")))
    for name, salt in (("ana", "x"), ("ana", "x"), ("ana", "y"), ("ana", None), ("bo", "x")):
        client.post(TEXT, json=BODIES[TEXT] | {"cache_salt": salt}, headers={"Authorization": f"Bearer {name}"})
    first, *others = [request.cache_salt for request in backend.requests]
    assert first == others[0] and len(set(others)) == 4


@pytest.mark.parametrize("path", ALL_BODIES)
def test_omitted_and_null_fields_get_the_models_defaults(connect, path):
    backend = FakeBackend()
    client = connect(backend, sampling_defaults=DEFAULTS)
    reply = client.post(path, json=ALL_BODIES[path] | {"model": "helper", "top_p": None}).json()
    own = {"temperature": 1, "top_p": 1, "top_k": 0, "repetition_penalty": 1, "max_tokens": 30}
    client.post(path, json=ALL_BODIES[path] | own)

    default, chosen = ([getattr(request.sampling, name) for name in own] for request in backend.requests)
    assert default == [0.6, 0.95, 20, 1.1, 16 if path == TEXT else 9]
    assert chosen == list(own.values())
    if path == RESPONSES:
        assert (reply["temperature"], reply["top_p"], reply["max_output_tokens"]) == (0.6, 0.95, 9)


def test_models_token_limit_does_not_refuse_logprobs(tokenizer):
    """Only a limit of the client's own is too much for a response; another is lowered."""
    backend = FakeBackend()
    settings = GatewaySettings("tiny", 2**17, page=False, sampling_defaults={"max_new_tokens": 2**16})
    client = TestClient(make_app(backend, tokenizer, settings), base_url="http://127.0.0.1")
    body = BODIES[CHAT] | {"logprobs": True}
    for num_top in (20, 0):
        assert client.post(CHAT, json=body | {"top_logprobs": num_top}).status_code == 200
    assert [request.sampling.max_tokens for request in backend.requests] == [MAX_LOGPROBS_PER_RESPONSE // 21, 2**16]
    assert client.post(CHAT, json=body | {"top_logprobs": 20, "max_tokens": 2**16}).status_code == 400


def test_fields_that_would_change_an_embeddings_bytes_are_refused():
    body = {"model": "tiny", "input": "a", "encoding_format": "base64"}
    parse_request(EmbeddingRequest, body | {"embed_dtype": "float32", "endianness": "native", "padding": None})
    for name, value in {"embed_dtype": "float16", "endianness": "big", "padding": "max_length"}.items():
        with pytest.raises(RequestError, match=name):
            parse_request(EmbeddingRequest, body | {name: value})


@pytest.mark.parametrize("bad", [{"temperature": "0.7"}, {"top_p": 1.5}, {"top_k": 2.5}, {"max_new_tokens": 0}])
def test_default_that_no_request_could_have_is_refused(tmp_path, bad):
    (tmp_path / "generation_config.json").write_text(json.dumps(bad | {"do_sample": False, "min_p": None}))
    found = read_sampling_defaults(tmp_path)
    assert found == bad
    with pytest.raises(ArtifactError, match=next(iter(bad))) as caught:
        select_sampling_defaults(found, "auto", model="m", section="http")
    assert "http.generation_config: ignore" in caught.value.hint
    assert select_sampling_defaults(found, "ignore", model="m", section="http") == {}


@pytest.mark.parametrize(("path", "param"), [(CHAT, "messages"), (TEXT, "prompt"), (RESPONSES, "input")])
def test_every_overflow_has_openais_code_and_words(connect, path, param):
    long = [{"role": "user", "content": "x" * MAX_LENGTH}] if path == CHAT else "x" * MAX_LENGTH
    client = connect(FakeBackend(error=ContextLengthError("server", "takes fewer tokens")))
    for fields in ({param: long}, {"min_tokens": MAX_LENGTH - 2, "max_tokens": -1}, {}, {"stream": True}):
        response = client.post(path, json=ALL_BODIES[path] | fields)
        error = response.json()["error"]
        assert (response.status_code, error["code"]) == (400, "context_length_exceeded")
        assert "This model's maximum context length is" in error["message"]
        if fields.keys() - {"stream"}:
            assert error["param"] == param and str(MAX_LENGTH) in error["message"]


class CachingBackend(FakeBackend):
    """A prompt's first completion finds two tokens cached, and later ones three. It says so in the last event."""

    async def stream(self, request):
        is_repeated = any(request.prompt_ids == earlier.prompt_ids for earlier in self.requests)
        async for event in super().stream(request):
            yield replace(event, num_cached_tokens=2 + is_repeated) if event.finish_reason else event


def test_cached_tokens_count_once_for_each_prompt(connect, ids):
    backend = CachingBackend(ids("a"))
    client = connect(backend)
    usage = client.post(TEXT, json={"model": "tiny", "prompt": ["one", "two"], "n": 3}).json()["usage"]
    assert (usage["prompt_tokens"], usage["prompt_tokens_details"]) == (8, {"cached_tokens": 4})
    streamed = client.post(CHAT, json=BODIES[CHAT] | {"stream": True, "stream_options": {"include_usage": True}})
    assert sse(streamed.text)[-2]["usage"]["prompt_tokens_details"] == {"cached_tokens": 2}
    usage = client.post(RESPONSES, json=ALL_BODIES[RESPONSES]).json()["usage"]
    assert usage["input_tokens_details"]["cached_tokens"] == 3


def test_tokenize_gives_the_tokens_of_a_completion(connect, tokenizer):
    own = copy.copy(tokenizer)
    own.chat_template = "Mine: " + tokenizer.chat_template
    backend = FakeBackend()
    client = connect(backend, tokenizers={"helper": own})
    with_tools = BODIES[CHAT] | NEEDS["tool_choice"]
    for path, body in (*BODIES.items(), (CHAT, with_tools), (CHAT, BODIES[CHAT] | {"model": "helper"})):
        client.post(path, json=body)
        sent = list(backend.requests.pop().prompt_ids)
        reply = client.post("/tokenize", json=body).json()
        assert reply == {"count": len(sent), "max_model_len": MAX_LENGTH, "tokens": sent, "token_strs": None}
    assert client.post("/detokenize", json={"tokens": sent}).json()["prompt"].startswith("Mine: <|im_start|>")

    closed = client.post("/tokenize", json=body | {"add_generation_prompt": False}).json()["tokens"]
    assert tokenizer.decode(sent[len(closed) :]) == "<|im_start|>assistant\n"
    long = {"prompt": "x" * 300, "add_special_tokens": False, "return_token_strs": True}
    assert client.post("/tokenize", json=long).json()["token_strs"] == ["x"] * 300
    assert client.post("/detokenize", json={"tokens": [10**30]}).json()["error"]["param"] == "tokens"
    assert {card["max_model_len"] for card in client.get("/v1/models").json()["data"]} == {MAX_LENGTH}
    assert not backend.requests


@pytest.mark.parametrize(("path", "body"), [("/tokenize", {"prompt": "hi"}), ("/detokenize", {"tokens": [5]})])
def test_tokenize_obeys_keys_and_their_limits(connect, path, body):
    client = connect(FakeBackend(), keys=(key("ana", models=("helper",), requests_per_minute=2),))
    assert client.post(path, json=body).status_code == 401
    client.headers["Authorization"] = "Bearer ana"
    statuses = [client.post(path, json=body | {"model": name}).status_code for name in ("", "helper", "helper")]
    assert statuses == [403, 200, 429]
