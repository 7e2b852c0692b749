"""Grammars for `tools` with a `response_format`, and for `allowed_tools`, in every tool call format."""

from __future__ import annotations

import copy
from functools import cache
from typing import Any

import pytest

from lmray.inference.engines._native.grammar import GrammarBackend
from tests.unit.serve.fakes import STOP, FakeBackend
from tests.unit.serve.protocol.test_tool_formats import (
    ANALYSIS,
    ARGUMENTS,
    CONSTRAINED,
    JSON,
    PARAMETERS,
    make_tokenizer,
    read_calls,
)
from tests.unit.serve.protocol.test_tools import LLAMA

pytest.importorskip("llguidance")
CALLS = {form: CONSTRAINED[form] for form in ("xml", "gemma", "mistral_list", "mistral_args", "harmony")}
CALLS["llama"] = f'{{"name": "weather", "parameters": {JSON}}}'
# Both schemas define `Part`, and each must get its own.
WEATHER = {"name": "weather", "parameters": copy.deepcopy(PARAMETERS) | {"$defs": {"Part": {"type": "integer"}}}}
WEATHER["parameters"]["properties"]["days"] = {"$ref": "#/$defs/Part"}
TOOLS = [{"type": "function", "function": function} for function in (WEATHER, {"name": "other"})]
SCHEMA = {"type": "object", "properties": {"name": {"$ref": "#/$defs/Part"}}, "required": ["name"]}
SCHEMA |= {"additionalProperties": False, "$defs": {"Part": {"type": "string"}}}


@cache
def make_parts(form: str) -> tuple[Any, GrammarBackend]:
    tokenizer = copy.copy(make_tokenizer("xml" if form == "llama" else form))
    if form == "llama":
        tokenizer.chat_template = LLAMA
    return tokenizer, GrammarBackend(tokenizer, len(tokenizer), [STOP])


@pytest.fixture
def tokenizer(form):
    return make_parts(form)[0]


@pytest.fixture
def allows(form, ids):
    def allows(backend: FakeBackend, text: str) -> bool:
        """Whether the grammar of the backend's request allows the completion `text`."""
        matcher = make_parts(form)[1].make_matcher(backend.requests[0].sampling.grammar or "")
        for token_id in [*ids(text), STOP]:
            if not matcher.compute_mask()[token_id]:
                return False
            matcher.accept_token(token_id)
        return True

    return allows


def write_answer(form: str, text: str) -> str:
    return f"{ANALYSIS}<|channel|>final<|message|>{text}" if form == "harmony" else text


@pytest.mark.parametrize("form", CALLS)
def test_completion_is_a_call_or_else_in_the_response_format(chat, ids, allows, form):
    fields = {
        "tools": TOOLS,
        "response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": SCHEMA}},
    }
    content = '{"name": "wet"}'
    backend = FakeBackend(ids(CALLS[form]))
    assert read_calls(chat(backend, **fields).json()["choices"][0]["message"]) == [("weather", ARGUMENTS)]
    assert allows(backend, CALLS[form]) and allows(backend, write_answer(form, content))
    for wrong in (CALLS[form].replace(": 2", ': "2"'), write_answer(form, '{"name": 1}'), write_answer(form, "No.")):
        assert not allows(backend, wrong)

    [choice] = chat(FakeBackend(ids(write_answer(form, content))), **fields).json()["choices"]
    assert (choice["message"]["content"], choice["finish_reason"]) == (content, "stop")

    forced = FakeBackend()
    chat(forced, **fields, tool_choice="required")
    assert allows(forced, CALLS[form]) and not allows(forced, write_answer(form, content))


@pytest.mark.parametrize("form", ["xml", "harmony", "llama"])
def test_allowed_tools_limit_the_calls_and_leave_the_prompt(call, chat, allows, form):
    unlimited = FakeBackend()
    chat(unlimited, tools=TOOLS)

    in_chat = FakeBackend()
    allowed = {"mode": "auto", "tools": [{"type": "function", "function": {"name": "weather"}}]}
    chat(in_chat, tools=TOOLS, tool_choice={"type": "allowed_tools", "allowed_tools": allowed})

    in_responses = FakeBackend()
    choice = {"type": "allowed_tools", "mode": "required", "tools": [{"type": "function", "name": "weather"}]}
    tools = [{"type": "function", **tool["function"]} for tool in TOOLS]
    body = {"model": "tiny", "input": "hi", "tools": tools, "tool_choice": choice}
    assert call(in_responses, "POST", "/v1/responses", json=body).json()["tool_choice"] == choice

    for backend in (in_chat, in_responses):
        assert backend.requests[0].prompt_ids == unlimited.requests[0].prompt_ids
        assert allows(backend, CALLS[form]) and not allows(backend, CALLS[form].replace("weather", "other"))
        assert allows(backend, write_answer(form, "No.")) == (backend is in_chat)

    error = chat(FakeBackend(), tools=TOOLS[1:], tool_choice={"type": "allowed_tools", "allowed_tools": allowed}).json()
    assert error["error"]["param"] == "tool_choice"
