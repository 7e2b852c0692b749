"""Requests as real clients send them: unknown fields are ignored and reported, aliases are read, and unsupported fields
that would change the output are rejected."""

from __future__ import annotations

import json
from typing import Any

import pytest

from lmray.inference.engines.base import SamplingParams
from lmray.inference.output.filters.regex import Regex
from lmray.inference.protocol.fields import IGNORED_HEADER, MAX_LISTED_FIELDS, UNSUPPORTED_FIELDS
from lmray.testing.tiny import CHATML
from tests.unit.serve.conftest import MAX_LENGTH
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.protocol.test_tools import TEMPLATE

HI = {"role": "user", "content": "hi"}
CALL = {"name": "weather", "arguments": '{"city": "大阪"}'}
THINKS = "{% if enable_thinking is defined %}<think={{ enable_thinking }},{{ reasoning_effort }}>{% endif %}" + CHATML
KNOWS = (
    "{% for one in messages %}{{ one.role }}:{% if one.reasoning_content %}<think>{{ one.reasoning_content }}</think>"
    "{% endif %}{{ one.content }};{% endfor %}{% if add_generation_prompt %}assistant:{% endif %}"
)


@pytest.fixture
def asked(call, tokenizer, monkeypatch):
    """The ignored-fields header, prompt and sampling parameters of a chat request with these fields."""

    def ask(template: str = CHATML, **fields: Any) -> tuple[str | None, str, SamplingParams]:
        monkeypatch.setattr(tokenizer, "chat_template", template)
        backend, body = FakeBackend(), {"model": "tiny", "messages": [HI], **fields}
        response = call(backend, "POST", "/v1/chat/completions", json=body)
        assert response.status_code == 200, response.text
        [request] = backend.requests
        return response.headers.get(IGNORED_HEADER), tokenizer.decode(request.prompt_ids), request.sampling

    return ask


@pytest.mark.parametrize(
    ("fields", "ignored"),
    [
        ({}, None),
        (
            {"temprature": 1, "verbosity": "low", "num_ctx": 4096, "store": False},
            "temprature, verbosity, num_ctx, store",
        ),
        ({"unknown": None, "another": [], "stop": ""}, None),
        ({"a\r\nset-cookie: b": 1, "日本": 1}, "a??set-cookie??b, ??"),
        ({"x" * 5000: 1}, "x" * 60),
        ({"chat_template_kwargs": {"enable_thinking": False}}, "chat_template_kwargs.enable_thinking"),
        ({"reasoning_effort": "low"}, "reasoning_effort"),
        (
            {"stream_options": {"include_usage": True, "continuous_usage_stats": True}},
            "stream_options.continuous_usage_stats",
        ),
        ({"response_format": {"type": "text", "strict": True}}, "response_format.strict"),
        ({"best_of": 1, "echo": False, "functions": [], "add_generation_prompt": True, "format": ""}, None),
    ],
    ids=str,
)
def test_unknown_fields_are_ignored_and_reported(asked, fields, ignored):
    header, prompt, sampling = asked(**fields)
    assert header == ignored
    assert (prompt, sampling) == asked()[1:]


def test_best_of_equal_to_n_is_accepted(call):
    body = {"model": "tiny", "prompt": "hi", "n": 3, "best_of": 3}
    assert len(call(FakeBackend(), "POST", "/v1/completions", json=body).json()["choices"]) == 3


def test_header_lists_only_a_few_ignored_fields(asked):
    header, *_ = asked(**{f"field-{place}": 1 for place in range(1000)})
    assert header.startswith("field-0, field-1, ") and header.endswith(f" and {1000 - MAX_LISTED_FIELDS} more")


@pytest.mark.parametrize("stream", [False, True])
def test_a_header_comes_with_streams_and_completions_too(call, stream):
    body = {"model": "tiny", "prompt": "hi", "stream": stream, "typical_p": 1.0}
    assert call(FakeBackend(), "POST", "/v1/completions", json=body).headers[IGNORED_HEADER] == "typical_p"


@pytest.mark.parametrize(
    ("message", "ignored"),
    [
        ({**HI, "id": "m1", "timestamp": 1, "name": "Ann Lee"}, "messages.id, messages.timestamp"),
        (
            {"role": "user", "content": [{"type": "text", "text": "hi", "cache_control": {"type": "ephemeral"}}]},
            "messages.content.cache_control",
        ),
        ({"role": "user", "content": [{"text": "h"}, {"type": "input_text", "text": "i"}]}, None),
        (
            {"role": "user", "content": [{"type": "thinking", "thinking": "x"}, {"type": "text", "text": "hi"}]},
            "messages.content.thinking",
        ),
        ({**HI, "refusal": None, "audio": None, "function_call": None, "tool_calls": None, "annotations": []}, None),
    ],
    ids=str,
)
def test_unused_message_fields_are_reported(asked, message, ignored):
    header, prompt, _ = asked(messages=[message])
    assert header == ignored and prompt == asked()[1]


@pytest.mark.parametrize(
    ("fields", "sampling"),
    [
        ({"temperature": 1e-6}, {"temperature": 0.0}),
        ({"top_p": 0}, {"temperature": 0.0}),
        ({"max_tokens": 5, "max_completion_tokens": 7}, {"max_tokens": 5}),
        ({"max_tokens": -1, "max_completion_tokens": 7}, {"max_tokens": 7}),
        ({"max_tokens": -1}, {}),
        ({"max_tokens": 8.0, "top_k": 40.0, "temperature": 1.0}, {"max_tokens": 8, "top_k": 40}),
        ({"num_predict": 3, "repeat_penalty": 1.5}, {"max_tokens": 3, "repetition_penalty": 1.5}),
        ({"n_predict": 3, "max_tokens": 4}, {"max_tokens": 4}),
        ({"max_tokens": None, "n_predict": -1}, {}),
    ],
    ids=str,
)
def test_sampling_fields_of_other_servers_are_accepted(asked, fields, sampling):
    header, prompt, found = asked(**fields)
    expected = {"max_tokens": MAX_LENGTH - len(prompt), "temperature": 1.0, **sampling}
    assert found.max_tokens == expected.pop("max_tokens") or found.max_tokens > 100
    assert {name: getattr(found, name) for name in expected} == expected and header is None


def test_template_gets_the_kwargs_it_uses(asked):
    told = {"enable_thinking": False, "other": 1}
    header, prompt, _ = asked(THINKS, chat_template_kwargs=told, reasoning_effort="low")
    assert header == "chat_template_kwargs.other" and prompt.startswith("<think=False,low><|im_start|>user")


@pytest.mark.parametrize(
    ("kwargs", "found"),
    [
        ({"tokenize": True}, "`tokenize` is set by the endpoint"),
        ({"chat_template": "x"}, "`chat_template` is set by the endpoint"),
        ({"messages": []}, "`messages` is set by the endpoint"),
        ({"enable_thinking": 1, "range": 2}, "fails with range"),
        (5, "should be an object"),
    ],
)
def test_reserved_template_kwargs_are_rejected(call, tokenizer, monkeypatch, kwargs, found):
    monkeypatch.setattr(tokenizer, "chat_template", "{% for i in range(2) %}x{% endfor %}" + CHATML)
    body = {"model": "tiny", "messages": [HI], "chat_template_kwargs": kwargs}
    response = call(FakeBackend(), "POST", "/v1/chat/completions", json=body)
    assert response.status_code == 400 and found in response.json()["error"]["message"]
    assert response.json()["error"]["param"] == "chat_template_kwargs"


def test_reasoning_and_developer_role_reach_templates_that_support_them(asked):
    turns = [{"role": "developer", "content": "Be brief."}, {**HI, "role": "assistant", "reasoning_content": "greet"}]
    header, prompt, _ = asked(KNOWS, messages=[*turns, HI])
    assert prompt.startswith("system:") and "<think>greet</think>hi" in prompt and header is None
    assert asked(KNOWS + "{# developer #}", messages=turns)[1].startswith("developer:")
    assert asked(messages=turns)[0] == "messages.reasoning_content"


def test_filters_see_the_assistants_reasoning(call, tokenizer, monkeypatch):
    monkeypatch.setattr(tokenizer, "chat_template", KNOWS)
    name = Regex(label="name", pattern="bob", replacement="them", on="prompts")
    body = {"model": "tiny", "messages": [{**HI, "role": "assistant", "reasoning_content": "it is bob"}]}
    backend = FakeBackend()
    call(backend, "POST", "/v1/chat/completions", json=body, settings={"filters": (name,)})
    assert "it is them" in tokenizer.decode(backend.requests[0].prompt_ids)


@pytest.mark.parametrize(
    "turns",
    [
        [{"role": "assistant", "function_call": CALL}, {"role": "function", "name": "weather", "content": "18"}],
        [
            {"role": "assistant", "tool_calls": [{"id": "a", "index": 0, "type": None, "function": CALL}]},
            {"role": "tool", "tool_call_id": "a", "content": "18"},
        ],
        [
            {"role": "assistant", "tool_calls": [{"function": {**CALL, "arguments": {"city": "大阪"}}}]},
            {"role": "tool", "content": "18"},
        ],
    ],
    ids=["function_call", "streamed", "an object"],
)
def test_tool_calls_are_accepted_in_every_client_format(asked, turns):
    prompt = asked(TEMPLATE, messages=[HI, *turns])[1]
    assert prompt.startswith("大阪!") and "<|im_start|>tool\n18<|im_end|>" in prompt


def test_tool_call_without_arguments_and_empty_result_are_accepted(asked):
    call = {"id": "a", "function": {"name": "now", "arguments": ""}}
    turns = [{"role": "assistant", "content": None, "tool_calls": [call]}, {"role": "tool", "content": None}]
    template = "{% for one in messages %}{{ one.tool_calls | tojson if one.tool_calls }}{% endfor %}" + CHATML
    assert json.loads(asked(template, messages=[HI, *turns])[1].partition("<|im")[0])[0]["function"]["arguments"] == {}


@pytest.mark.parametrize("name", UNSUPPORTED_FIELDS)
def test_unsupported_field_is_rejected_with_a_hint(call, name):
    for path, body in {"chat/completions": {"messages": [HI]}, "completions": {"prompt": "hi"}}.items():
        if name in body or (name, path) == ("echo", "completions"):
            continue
        response = call(FakeBackend(), "POST", f"/v1/{path}", json={"model": "tiny", **body, name: {"a": 1}})
        error = response.json()["error"]
        assert (response.status_code, error["param"]) == (400, name)
        assert "is not supported" in error["message"] and f"hint: {UNSUPPORTED_FIELDS[name].hint}" in error["message"]


@pytest.mark.parametrize("form", [{"type": "json_object"}, {"type": "json_schema"}])
def test_unnamed_schema_constrains_the_output(asked, form):
    pytest.importorskip("llguidance")
    schema = {"type": "object", "properties": {"marked": {"const": 1}}}
    assert "marked" in str(asked(response_format={**form, "schema": schema})[2].grammar)
