"""The tool call formats of current chat templates: detection, parsing, and the grammars that enforce calls."""

from __future__ import annotations

import json
from functools import cache
from typing import Any

import pytest

from lmray.inference.engines._native.grammar import GrammarBackend
from lmray.inference.protocol.tool_formats import get_tool_format
from lmray.inference.protocol.tools_bare import MistralParser
from lmray.inference.protocol.tools_keyed import GemmaParser, GlmParser, XmlParser, XmlToolFormat
from lmray.inference.protocol.tools_response_template import ResponseTemplateToolFormat
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.serve.fakes import STOP, FakeBackend
from tests.unit.serve.http.test_gateway import sse
from tests.unit.serve.protocol.test_filters import MAIL

PROPERTIES = {"zip": {"type": "string"}, "days": {"type": "integer"}}
PARAMETERS = {"type": "object", "properties": PROPERTIES, "required": ["zip", "days"], "additionalProperties": False}
TOOL = {"type": "function", "function": {"name": "weather", "parameters": PARAMETERS}}
STRICT = {"type": "function", "function": {**TOOL["function"], "strict": True}}
ARGUMENTS = {"zip": "123", "days": 2}
JSON = json.dumps(ARGUMENTS)
HERMES = f'<tool_call>\n{{"name": "weather", "arguments": {JSON}}}\n</tool_call>'
ANALYSIS = "<|channel|>analysis<|message|>Look.<|end|><|start|>assistant"
THINKING = "{% if m.thinking %}" + ANALYSIS.replace("Look.", "{{ m.thinking }}")
THINKING += "<|channel|>final<|message|>{% endif %}"
EACH, PLAIN = "{% for key, value in f.arguments.items() %}", "{{ value if value is string else value | tojson }}"
QUOTED = """{% if value is string %}<|"|>{{ value }}<|"|>{% else %}{{ value }}{% endif %}"""
SPECIAL = ("[TOOL_CALLS]", "[ARGS]", "<|tool_call>", "<tool_call|>", '<|"|>', "<arg_key>", "<|do|>", "<|done|>")
SPECIAL += ("<|channel|>", "<|message|>", "<|constrain|>", "<|start|>", "<|end|>")
CALL_TEMPLATES = {
    "xml": "<tool_call>\n<function={{ f.name }}>"
    + EACH
    + "<parameter={{ key }}>\n{{ value }}\n</parameter>{% endfor %}"
    "</function></tool_call>",
    "glm": "<tool_call>{{ f.name }}" + EACH + "<arg_key>{{ key }}</arg_key><arg_value>" + PLAIN + "</arg_value>"
    "{% endfor %}</tool_call>",
    "gemma": "<|tool_call>call:{{ f.name }}{{ '{' }}" + EACH + "{{ key }}:" + QUOTED + "{{ '}' if loop.last else ',' }}"
    "{% endfor %}<tool_call|>",
    "mistral_list": "[TOOL_CALLS] [{{ f | tojson }}]",
    "mistral_args": "[TOOL_CALLS]{{ f.name }}[ARGS]{{ f.arguments | tojson }}",
    "harmony": " to=functions.{{ f.name }}<|channel|>commentary<|message|>{{ f.arguments | tojson }}<|end|>",
    "described": "<|do|>{{ f.name }} {{ f.arguments | tojson }}<|done|>",
    "unknown": "<tool_call>{{ f.name }} with {{ f.arguments | tojson }}</tool_call>",
}
CALLS = {
    "xml": "<tool_call>\n<function=weather>\n<parameter=zip>\n123\n</parameter>\n<parameter=days>\n2\n</parameter>\n"
    "</function>\n</tool_call>",
    "glm": "<tool_call>weather\n<arg_key>zip</arg_key>\n<arg_value>123</arg_value><arg_key>days</arg_key>"
    "<arg_value>2</arg_value></tool_call>",
    "gemma": '<|tool_call>call:weather{zip:<|"|>123<|"|>,days:2}<tool_call|>',
    "mistral_list": f'[TOOL_CALLS][{{"name": "weather", "arguments": {JSON}}}]',
    "mistral_args": f"[TOOL_CALLS]weather[ARGS]{JSON}",
    "harmony": f"<|channel|>commentary to=functions.weather <|constrain|>json<|message|>{JSON}",
    "described": f"<|do|>weather {JSON}<|done|>",
}
CONSTRAINED = CALLS | dict.fromkeys(("xml", "glm", "described", "unknown"), HERMES)
CONSTRAINED["gemma"] = f"<|tool_call>call:weather{JSON}<tool_call|>"
CALL_FIELD = {"open_pattern": r"<\|do\|>(?P<name>\w+) ", "close": "<|done|>", "content": "json", "repeats": True}
CALL_FIELD["transform"] = {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}}
RESPONSE_TEMPLATE = {"start_anchor": "assistant:", "fields": {"tool_calls": CALL_FIELD}}


@cache
def make_tokenizer(form: str, opening: str = "") -> Any:
    """All but `harmony` have the response template, which fits only `described`."""
    tokenizer: Any = tiny_tokenizer()
    tokenizer.add_tokens(list(SPECIAL), special_tokens=True)
    tokenizer.add_tokens(["<tool_call>", "</tool_call>", "<think>", "</think>"])
    tokenizer.response_template = None if form == "harmony" else RESPONSE_TEMPLATE
    thinking = THINKING if form == "harmony" else ""
    tokenizer.chat_template = (
        "{{ tools | length if tools }}{% for m in messages %}{{ m.role }}:" + thinking + "{{ m.content }}"
        "{% for call in m.tool_calls or [] %}{% set f = call.function %}" + CALL_TEMPLATES[form] + "{% endfor %}"
        "{% endfor %}{% if add_generation_prompt %}assistant:" + opening + "{% endif %}"
    )
    return tokenizer


@pytest.fixture
def tokenizer(form):
    return make_tokenizer(form)


def read_calls(message: dict[str, Any]) -> list[tuple[str, Any]]:
    functions = [call["function"] for call in message.get("tool_calls", ())]
    return [(function["name"], json.loads(function["arguments"])) for function in functions]


@pytest.mark.parametrize("form", CALLS)
def test_calls_are_parsed_whole_and_streamed(chat, ids, form):
    text = "Wait." + CALLS[form] * 2
    if form == "harmony":
        text = "<|end|><|start|>assistant".join(["<|channel|>commentary<|message|>Wait.", CALLS[form], CALLS[form]])
    [choice] = chat(FakeBackend(ids(text)), tools=[TOOL]).json()["choices"]
    assert (choice["message"]["content"], choice["finish_reason"]) == ("Wait.", "tool_calls")
    events = sse(chat(FakeBackend(ids(text)), tools=[TOOL], stream=True).text)[:-1]
    deltas = [event["choices"][0]["delta"] for event in events]
    assert "".join(delta.get("content", "") for delta in deltas) == "Wait."
    streamed = [call for delta in deltas for call in read_calls(delta)]
    assert read_calls(choice["message"]) == streamed == [("weather", ARGUMENTS)] * 2


@pytest.mark.parametrize("form", CALLS)
def test_truncated_call_is_no_call(chat, ids, form):
    backend = FakeBackend(ids(CALLS[form].partition("days")[0]), finish_reason="length")
    [choice] = chat(backend, tools=[TOOL]).json()["choices"]
    assert choice["finish_reason"] == "length" and "123" in choice["message"]["content"]
    assert read_calls(choice["message"]) == []


@pytest.mark.parametrize("form", CONSTRAINED)
def test_grammar_allows_valid_calls_only_and_they_are_parsed(chat, ids, tokenizer, form):
    pytest.importorskip("llguidance")
    grammars = GrammarBackend(tokenizer, len(tokenizer), [STOP])

    def allows(grammar: Any, text: str) -> bool:
        matcher = grammars.make_matcher(grammar)
        for token_id in [*ids(text), STOP]:
            if not matcher.compute_mask()[token_id]:
                return False
            matcher.accept_token(token_id)
        return True

    call, answer = CONSTRAINED[form], f"{ANALYSIS}<|channel|>final<|message|>No." if form == "harmony" else "No."
    for choice in ("required", {"type": "function", "function": {"name": "weather"}}, "auto"):
        backend = FakeBackend(ids(call))
        response = chat(backend, tools=[STRICT], tool_choice=choice)
        if choice == "auto" and form in ("described", "unknown"):
            assert response.status_code == 400, "the model would call in its own format, without the grammar"
            continue
        assert read_calls(response.json()["choices"][0]["message"]) == [("weather", ARGUMENTS)]
        grammar = backend.requests[0].sampling.grammar
        assert allows(grammar, call) and not allows(grammar, call.replace(": 2", ': "2"'))
        assert allows(grammar, answer) == (choice == "auto")
        if choice == "auto" and form in ("xml", "mistral_args"):
            assert allows(grammar, f"<think>Hm.</think>So: {call}")


@pytest.mark.parametrize("form", ["unknown"])
def test_unknown_format_between_known_tags_is_rejected(chat, form):
    response = chat(FakeBackend(), tools=[TOOL])
    assert response.status_code == 400 and "tool call format" in response.json()["error"]["message"]


def test_response_template_is_preferred_only_if_it_fits_the_chat_template():
    assert type(get_tool_format(make_tokenizer("described"))) is ResponseTemplateToolFormat
    assert type(get_tool_format(make_tokenizer("xml"))) is XmlToolFormat


@pytest.mark.parametrize("form", ["described"])
def test_what_the_response_template_cannot_parse_stays_text(chat, ids, form):
    broken = "So <|do|>weather {oops<|done|>"
    message = chat(FakeBackend(ids(broken + CALLS[form])), tools=[TOOL]).json()["choices"][0]["message"]
    assert (message["content"], read_calls(message)) == (broken, [("weather", ARGUMENTS)])


@pytest.mark.parametrize(
    ("schema", "text", "value"),
    [
        ({"type": "string"}, " true\n", " true\n"),
        ({"type": "string"}, "a</parameter>b", "a</parameter>b"),
        ({"type": "boolean"}, "True", True),
        ({"type": "integer"}, "3.0", 3),
        ({"type": "integer"}, "three", "three"),
        ({"type": "number"}, "NaN", "NaN"),
        ({"type": "array"}, "['a', None]", ["a", None]),
        ({"type": "object"}, '{"a": [1]}', {"a": [1]}),
        ({"anyOf": [{"type": "string"}, {"type": "null"}]}, "None", None),
        ({"type": ["string", "null"]}, "12", "12"),
        ({"$ref": "#/$defs/Code"}, "12", "12"),
        ({}, "12", 12),
    ],
)
def test_argument_types_come_from_the_schema(schema, text, value):
    parameters = {"properties": {"x": schema}, "$defs": {"Code": {"enum": ["12", "13"]}}}
    completion = f"<tool_call><function=f><parameter=x>\n{text}\n</parameter></function></tool_call>"
    _, calls = XmlParser({"f": parameters}).push(completion)
    assert calls[0]["function"]["arguments"] == json.dumps({"x": value})


@pytest.mark.parametrize(
    ("parser", "text", "arguments"),
    [
        (GlmParser, "<tool_call>f</tool_call>", {}),
        (GlmParser, "<tool_call>f<arg_key>a</arg_key></tool_call>", None),
        (XmlParser, "<tool_call><function=f><parameter=a>1</function></tool_call>", None),
        (GemmaParser, '<|tool_call>call:f{a:[<|"|>{b:"None<|"|>,None]}<tool_call|>', {"a": ['{b:"None', None]}),
        (GemmaParser, "<|tool_call>call:f{a:word}<tool_call|>", None),
        (MistralParser, '[TOOL_CALLS]f[CALL_ID]a1b2c3d4e[ARGS]{"a": "[TOOL_CALLS]"}', {"a": "[TOOL_CALLS]"}),
        (MistralParser, "[TOOL_CALLS]f[ARGS][1]", None),
        (MistralParser, "see [TOOL", None),
    ],
)
def test_call_is_parsed_entirely_or_stays_text(parser, text, arguments):
    stream = parser()
    pieces = [*map(stream.push, text), stream.finish()]
    calls = read_calls({"tool_calls": [call for _, calls in pieces for call in calls]})
    assert ("".join(text for text, _ in pieces), calls) == (
        (text, []) if arguments is None else ("", [("f", arguments)])
    )


@pytest.mark.parametrize("form", ["harmony"])
def test_channels_are_separated_and_filtered_without_tools(call, ids, tokenizer, form):
    earlier = {"role": "assistant", "content": "Hi.", "reasoning_content": "Greet."}
    body = {"model": "tiny", "messages": [earlier, {"role": "user", "content": "?"}]}
    later = "<|end|><|start|>assistant<|channel|>analysis<|message|>a@b.de"
    backend = FakeBackend(ids(f"{ANALYSIS}<|channel|>final<|message|>Four.{later}"))
    response = call(backend, "POST", "/v1/chat/completions", json=body, settings={"filters": (MAIL,)})
    message = response.json()["choices"][0]["message"]
    assert (message["reasoning_content"], message["content"]) == ("Look.\n\n[mail]", "Four.")
    assert "Greet." in tokenizer.decode(backend.requests[0].prompt_ids)


@pytest.mark.parametrize(
    ("tokenizer", "ending"),
    [(make_tokenizer("harmony"), "<|channel|>final<|message|>"), (make_tokenizer("xml", "<think>"), "</think>\n\n")],
    ids=["channels", "think"],
)
def test_structured_output_starts_at_the_final_answer(chat, ids, tokenizer, ending):
    backend = FakeBackend(ids("{}"))
    assert chat(backend, response_format={"type": "json_object"}).json()["choices"][0]["message"]["content"] == "{}"
    assert tokenizer.decode(backend.requests[0].prompt_ids).endswith(ending)


@pytest.mark.parametrize("form", ["harmony"])
def test_template_that_drops_parallel_calls_is_named(chat, tokenizer, monkeypatch, form):
    monkeypatch.setattr(
        tokenizer, "chat_template", tokenizer.chat_template.replace("or [] %}", "or [] if call.id == 'a' %}")
    )
    calls = [{"id": name, "function": {"name": "weather", "arguments": JSON}} for name in "ab"]
    response = chat(FakeBackend(), messages=[{"role": "assistant", "tool_calls": calls}])
    assert response.status_code == 400 and "one call" in response.json()["error"]["message"]
