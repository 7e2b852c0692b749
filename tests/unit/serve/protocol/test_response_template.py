"""The endpoint with a model whose responses only its tokenizer's `response_template` can split."""

from __future__ import annotations

import pytest

from lmray.config.monitor import Monitor
from lmray.serve.monitoring.samples import CompletionScorer, DriftSample
from tests.support.chat_formats import ANSWER, THOUGHT, make_header_tokenizer
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.http.test_gateway import sse
from tests.unit.serve.protocol.test_filters import MAIL
from tests.unit.serve.protocol.test_tool_formats import ARGUMENTS, HERMES, STRICT, TOOL, read_calls

CALL = " for tool<|body|>run weather:(zip=123)(days=2);"


@pytest.fixture(scope="module")
def tokenizer():
    return make_header_tokenizer()


def test_content_and_reasoning_on_every_route(chat, call, ids):
    backend = FakeBackend(ids(THOUGHT + ANSWER))
    message = chat(backend).json()["choices"][0]["message"]
    assert (message["reasoning_content"], message["content"]) == ("Norway.", "Oslo")

    deltas = [event["choices"][0]["delta"] for event in sse(chat(backend, stream=True).text)[:-1]]
    assert "".join(delta.get("reasoning_content", "") for delta in deltas) == "Norway."
    assert [delta["content"] for delta in deltas if delta.get("content")] == list("Oslo")

    output = call(backend, "POST", "/v1/responses", json={"model": "tiny", "input": "hi"}).json()["output"]
    assert [(item["type"], item["content"][0]["text"]) for item in output] == [
        ("reasoning", "Norway."),
        ("message", "Oslo"),
    ]

    plain = call(FakeBackend(ids("Oslo")), "POST", "/v1/completions", json={"model": "tiny", "prompt": "In"})
    assert plain.json()["choices"][0]["text"] == "Oslo"


def test_filters_cover_the_reasoning(chat, ids):
    backend = FakeBackend(ids(THOUGHT.replace("Norway.", "ann@example.com") + ANSWER))
    response = chat(backend, {"filters": (MAIL,)})
    assert response.json()["choices"][0]["message"]["content"] == "Oslo" and "ann@" not in response.text


def test_calls_have_the_types_of_their_schema(chat, ids):
    text = f"{THOUGHT}{CALL}<|more|><|head|>assistant{CALL.replace('123', '</tool_call>')}"
    [choice] = chat(FakeBackend(ids(text)), tools=[TOOL]).json()["choices"]
    assert (choice["message"]["content"], choice["finish_reason"]) == (None, "tool_calls")
    assert read_calls(choice["message"]) == [("weather", ARGUMENTS), ("weather", ARGUMENTS | {"zip": "</tool_call>"})]


def test_truncated_call_is_no_call(chat, ids):
    backend = FakeBackend(ids(CALL.partition("(days")[0]), finish_reason="length")
    [choice] = chat(backend, tools=[TOOL]).json()["choices"]
    assert choice["finish_reason"] == "length" and not read_calls(choice["message"])


def test_grammar_starts_inside_the_answer(chat, ids, tokenizer):
    backend = FakeBackend(ids("{}"))
    assert chat(backend, response_format={"type": "json_object"}).json()["choices"][0]["message"]["content"] == "{}"
    assert tokenizer.decode(backend.requests[0].prompt_ids).endswith("assistant for you<|body|>")

    forced = chat(FakeBackend(ids(HERMES)), tools=[TOOL], tool_choice="required").json()["choices"][0]["message"]
    assert read_calls(forced) == [("weather", ARGUMENTS)]
    assert chat(FakeBackend(), tools=[STRICT]).status_code == 400


def test_chat_is_refused_without_the_response_template(chat, call, ids, tokenizer, monkeypatch):
    monkeypatch.setattr(tokenizer, "response_template", None)
    response = chat(FakeBackend())
    assert response.status_code == 400 and "cannot serve" in response.json()["error"]["message"]
    plain = call(FakeBackend(ids("Oslo")), "POST", "/v1/completions", json={"model": "tiny", "prompt": "In"})
    assert plain.json()["choices"][0]["text"] == "Oslo"


def test_response_without_any_field_is_the_content(chat, ids):
    backend = FakeBackend(ids("Oslo. Or not"))
    assert chat(backend, stop=["."]).json()["choices"][0]["message"]["content"] == "Oslo"
    deltas = [event["choices"][0]["delta"] for event in sse(chat(backend, stream=True).text)[:-1]]
    assert "".join(delta.get("content") or "" for delta in deltas) == "Oslo. Or not"


def test_drift_samples_hold_the_parsed_answer(ids, tokenizer):
    scorer = CompletionScorer(FakeBackend(), tokenizer, Monitor())
    for prompt, completion in (("<|head|>assistant", ANSWER), ("The capital is", "Oslo")):
        sample = DriftSample("1", tuple(ids(prompt)), tuple(ids(completion)), is_complete=True)
        assert scorer.to_record(sample, {})["answer"] == "Oslo"
