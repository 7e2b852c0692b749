"""Tools in requests and tool calls in completions."""

from __future__ import annotations

import json

import pytest
from openai.types.chat import ChatCompletion, ChatCompletionChunk

from lmray.inference.protocol import formats
from lmray.inference.protocol.tool_formats import TOOL_FORMATS, parse_tool_calls
from lmray.inference.protocol.tools_bare import BareJsonParser, LlamaToolFormat, MistralToolFormat
from lmray.inference.protocol.tools_tagged import HermesParser, HermesToolFormat
from lmray.testing.tiny import CHATML
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.http.test_gateway import CALLED, TOOL, sse

CALLED_CITIES = (
    "{% for message in messages %}{% for call in message.tool_calls or [] %}"
    "{{ call.function.arguments.city }}!{% endfor %}{% endfor %}"
)
TEMPLATE = "{% if tools %}{{ tools[0].function.name }}: <tool_call>{}</tool_call>\n{% endif %}" + CALLED_CITIES + CHATML
LLAMA = (
    """{% if tools %}ipython {{ tools[0].function.name }}{{ '{"name": f, "parameters": d}' }}{% endif %}"""
    + CALLED_CITIES
    + CHATML
)
MISTRAL = "{% if tools %}[AVAILABLE_TOOLS]{{ tools[0].function.name }}[TOOL_CALLS]{% endif %}" + CALLED_CITIES + CHATML
CALL = '<tool_call>\n{"name": "weather", "arguments": {"city": "大阪"}}\n</tool_call>'


@pytest.fixture(autouse=True)
def _template(tokenizer, monkeypatch):
    monkeypatch.setattr(tokenizer, "chat_template", TEMPLATE)


def prompt(backend: FakeBackend, tokenizer) -> str:
    return tokenizer.decode(backend.requests[0].prompt_ids)


def test_template_receives_tools_and_earlier_results(chat, tokenizer):
    backend = FakeBackend()
    turns = [{"role": "user", "content": "hi"}, CALLED, {"role": "tool", "content": "晴れ", "tool_call_id": "c1"}]
    assert chat(backend, tools=[TOOL], messages=turns).status_code == 200
    found = prompt(backend, tokenizer)
    assert found.startswith("weather: ") and "大阪!" in found and "<|im_start|>tool\n晴れ<|im_end|>" in found


def test_tool_choice_none_hides_the_tools(chat, tokenizer, ids):
    backend = FakeBackend(ids(CALL))
    body = chat(backend, tools=[TOOL], tool_choice="none").json()
    assert "weather" not in prompt(backend, tokenizer)
    assert body["choices"][0]["message"]["content"] == CALL and body["choices"][0]["finish_reason"] == "stop"


def test_calls_are_extracted_without_streaming(chat, ids):
    body = chat(FakeBackend(ids(f"Let me see.\n{CALL}\n{CALL}\n")), tools=[TOOL]).json()
    (choice,) = body["choices"]
    assert choice["finish_reason"] == "tool_calls" and choice["message"]["content"] == "Let me see."
    first, second = choice["message"]["tool_calls"]
    assert first["function"]["name"] == "weather" and json.loads(first["function"]["arguments"]) == {"city": "大阪"}
    assert first["id"] != second["id"]
    ChatCompletion.model_validate(body)
    alone = chat(FakeBackend(ids(CALL)), tools=[TOOL]).json()["choices"][0]["message"]
    assert alone["content"] is None and len(alone["tool_calls"]) == 1


def test_calls_are_streamed_complete_and_not_as_text(chat, ids):
    events = sse(chat(FakeBackend(ids(f"So: {CALL}\n{CALL}")), tools=[TOOL], stream=True).text)
    deltas = [event["choices"][0]["delta"] for event in events[:-1]]
    assert "".join(delta.get("content", "") for delta in deltas) == "So: "
    calls = [call for delta in deltas for call in delta.get("tool_calls", ())]
    assert [call["index"] for call in calls] == [0, 1]
    assert all(json.loads(call["function"]["arguments"]) == {"city": "大阪"} for call in calls)
    assert events[-2]["choices"][0]["finish_reason"] == "tool_calls"
    for event in events[:-1]:
        ChatCompletionChunk.model_validate(event)


@pytest.mark.parametrize(
    "text", ["a <tool_call>{broken</tool_call> b", "<tool_call>[]</tool_call>", "x <tool_cal", "<tool_call>{", "1 < 2"]
)
@pytest.mark.parametrize("size", [1, 4, 100])
def test_non_calls_stay_text(text, size):
    calls, said = HermesParser(), ""
    for start in range(0, len(text), size):
        piece, found = calls.push(text[start : start + size])
        assert found == ()
        said += piece
    assert (said + calls.finish()[0], calls.num_calls) == (text, 0)


@pytest.mark.parametrize(
    "content", ["[" * 100_000, '{"name": "f", "arguments": {"x": NaN}}'], ids=["deep", "no number"]
)
def test_invalid_json_between_tags_stays_text(content):
    text = f"<tool_call>{content}</tool_call>"
    assert HermesParser().push(text) == (text, ())


def test_an_array_is_several_calls():
    found = HermesParser().push(
        '<tool_call>[{"name": "a", "arguments": {}}, {"name": "b", "arguments": {}}]</tool_call>'
    )
    assert [call["function"]["name"] for call in found[1]] == ["a", "b"]


def test_completion_truncated_inside_a_call_ends_with_length(chat, ids):
    choice = chat(FakeBackend(ids(CALL[:20]), finish_reason="length"), tools=[TOOL]).json()["choices"][0]
    assert choice["finish_reason"] == "length" and choice["message"]["content"] == CALL[:20]


def test_tool_format_is_detected_from_the_template():
    def find_first(template):
        return next((type(form) for form in TOOL_FORMATS if form.matches_template(template)), None)

    found = [find_first(template) for template in (TEMPLATE, LLAMA, MISTRAL, CHATML)]
    assert found == [HermesToolFormat, LlamaToolFormat, MistralToolFormat, None]


ONE = '{"name": "weather", "parameters": {"city": "大阪"}}'
ARRAY = '[{"name": "weather", "arguments": {"city": "大阪"}}]'


@pytest.mark.parametrize("template", [LLAMA, MISTRAL], ids=["llama", "mistral"])
@pytest.mark.parametrize("text", [ONE, f" {ONE};\n{ONE}", ARRAY, f"{ONE}\n"], ids=["one", "two", "array", "line"])
@pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])
def test_bare_json_calls_are_parsed(chat, ids, tokenizer, monkeypatch, template, text, stream):
    monkeypatch.setattr(tokenizer, "chat_template", template)
    response = chat(FakeBackend(ids(text)), tools=[TOOL], stream=stream)
    if stream:
        deltas = [event["choices"][0]["delta"] for event in sse(response.text)[:-1]]
        calls = [call for delta in deltas for call in delta.get("tool_calls", ())]
        assert not any(delta.get("content") for delta in deltas)
        assert [call["index"] for call in calls] == list(range(text.count("weather")))
    else:
        (choice,) = response.json()["choices"]
        assert choice["finish_reason"] == "tool_calls" and choice["message"]["content"] is None
        calls = choice["message"]["tool_calls"]
    assert len(calls) == text.count("weather")
    assert all(json.loads(call["function"]["arguments"]) == {"city": "大阪"} for call in calls)
    assert all(len(call["id"]) == 9 and call["id"].isalnum() for call in calls), "as Mistral's template wants them"


@pytest.mark.parametrize(
    "text",
    [
        "plain",
        "  plain",
        '{"city": "大阪"}',
        f"{ONE} and text",
        ONE[:-1],
        '{"name": "other", "parameters": {}}',
        '{"name": "weather", "parameters": "x"}',
        '{"name": "weather", "parameters": {"x": NaN}}',
        "[" * 100_000,
        "[]",
        "",
        " ",
    ],
    ids=lambda text: text[:30],
)
@pytest.mark.parametrize("size", [1, 7, 10**6])
def test_json_that_is_not_a_call_stays_text(text, size):
    calls, said = BareJsonParser({"weather"}), ""
    size = size if len(text) < 1000 else 10**6
    for start in range(0, len(text), size):
        piece, found = calls.push(text[start : start + size])
        assert found == ()
        said += piece
    rest, found = calls.finish()
    assert (said + rest, found, calls.num_calls) == (text, (), 0)


def test_non_json_text_is_not_held_back():
    calls = BareJsonParser()
    assert [calls.push(piece)[0] for piece in (" ", "So", ' {"name"', "[")] == ["", " So", ' {"name"', "["]


def test_parsing_stops_at_max_calls(chat, ids, tokenizer, monkeypatch):
    monkeypatch.setattr(tokenizer, "chat_template", LLAMA)
    body = chat(FakeBackend(ids(f"{ONE}; {ONE}")), tools=[TOOL], parallel_tool_calls=False).json()
    assert len(body["choices"][0]["message"]["tool_calls"]) == 1


@pytest.mark.parametrize("text", [f"So:{CALL}", ONE, ARRAY])
def test_finished_completion_is_parsed_in_any_format(text):
    said, (call,) = parse_tool_calls(text)
    assert said == ("So:" if text.startswith("So:") else "") and call["function"]["name"] == "weather"
    assert parse_tool_calls("no call {") == ("no call {", ())


def test_unknown_tool_format_is_rejected(chat, ids, tokenizer, monkeypatch):
    template = "{% if tools %}{{ tools[0].function.name }}: <|call|>NAME(ARGUMENTS){% endif %}" + CHATML
    monkeypatch.setattr(tokenizer, "chat_template", template)
    response = chat(FakeBackend(ids("x")), tools=[TOOL])
    assert response.status_code == 400 and "tool call format" in response.json()["error"]["message"]


TWO_CALLS = CALLED | {"tool_calls": [*CALLED["tool_calls"], CALLED["tool_calls"][0] | {"id": "c2"}]}


def test_prompt_with_tools_and_parallel_calls_is_tokenized_once(chat, monkeypatch):
    texts = []
    monkeypatch.setattr(formats, "encode_prompt", lambda tokenizer, text: texts.append(text) or (5,))
    assert chat(FakeBackend(), tools=[TOOL], messages=[TWO_CALLS]).status_code == 200
    assert len(texts) == 1


@pytest.mark.parametrize(
    ("template", "found"),
    [
        (TEMPLATE.replace("if tools", "if tools and messages[0].role == 'user'"), "tool definitions"),
        (TEMPLATE.replace(CALLED_CITIES, ""), "no place for `tool_calls`"),
        (TEMPLATE.replace("message.tool_calls or []", "(message.tool_calls or [])[:1]"), "only one call"),
    ],
    ids=["tools without a user", "calls", "later calls"],
)
def test_what_the_template_drops_from_this_conversation_is_refused(chat, tokenizer, monkeypatch, template, found):
    monkeypatch.setattr(tokenizer, "chat_template", template)
    response = chat(FakeBackend(), tools=[TOOL], messages=[TWO_CALLS])
    assert response.status_code == 400
    assert found in response.json()["error"]["message"]
