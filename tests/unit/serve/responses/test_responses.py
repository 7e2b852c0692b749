"""`POST /v1/responses`: the prompt equals that of the same chat, and OpenAI's client accepts every body and event."""

from __future__ import annotations

import base64
import json
import re

import openai
import pytest
from openai.types.responses import Response, ResponseStreamEvent
from pydantic import TypeAdapter

from lmray.config.endpoint import HttpLimits
from lmray.errors import RemoteError
from lmray.models.loading.load import load_tokenizer
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.listening import listening
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.protocol.test_filters import MAIL
from tests.unit.serve.protocol.test_tools import CALL, TEMPLATE
from tests.unit.serve.servers import key

EVENT = TypeAdapter(ResponseStreamEvent)
CITY = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOL = {"type": "function", "name": "weather", "parameters": CITY}
CALLED = {"type": "function_call", "call_id": "c1", "name": "weather", "arguments": '{"city": "大阪"}'}
RESULT = {"type": "function_call_output", "call_id": "c1", "output": "晴れ"}
USER = {"role": "user", "content": "hi"}
REASONS = "{% for message in messages %}[{{ message.reasoning_content }}]{% endfor %}"


@pytest.fixture(autouse=True)
def _template(tokenizer, monkeypatch):
    monkeypatch.setattr(tokenizer, "chat_template", REASONS + TEMPLATE)


@pytest.fixture
def post(call):
    def send(backend, settings=None, **fields):
        return call(backend, "POST", "/v1/responses", json={"model": "tiny", "input": "hi"} | fields, settings=settings)

    return send


def read_events(text: str) -> list[dict]:
    events = []
    for number, block in enumerate(text.removesuffix("\n\n").split("\n\n")):
        name, data = block.split("\n")
        events.append(event := json.loads(data.removeprefix("data: ")))
        assert (name, number) == (f"event: {event['type']}", event["sequence_number"])
        EVENT.validate_python(event)
    return events


@pytest.fixture
def respond(post, ids):
    """The response for the model's output `text`, checked against the stream's last event and its deltas."""

    def run(text: str, finish_reason="stop", **fields) -> Response:
        whole = post(FakeBackend(ids(text), finish_reason=finish_reason), **fields).json()
        events = read_events(post(FakeBackend(ids(text), finish_reason=finish_reason), stream=True, **fields).text)
        assert events[0]["type"] == "response.created" and events[-1]["type"] == f"response.{whole['status']}"
        bodies = [json.dumps(body | {"created_at": 0}) for body in (whole, events[-1]["response"])]
        assert len({re.sub(r'id": "[^"]+', "", body) for body in bodies}) == 1
        for index, item in enumerate(whole["output"]):
            deltas = [event["delta"] for event in events if "delta" in event and event["output_index"] == index]
            assert "".join(deltas) == (item["content"][0]["text"] if "content" in item else item["arguments"])
        return Response.model_validate(whole)

    return run


def test_text_and_usage(respond):
    response = respond(" 日本\u2028🙂", instructions="Be brief.", metadata={"team": "a"})
    assert (response.status, response.output_text, response.metadata) == ("completed", " 日本\u2028🙂", {"team": "a"})
    assert response.usage.output_tokens == 15 == response.usage.total_tokens - response.usage.input_tokens


@pytest.mark.parametrize(
    ("text", "types"),
    [
        (f"<think>Hm.</think>Wait.{CALL}\n{CALL}", ["reasoning", "message", "function_call", "function_call"]),
        (f"\n{CALL}\n", ["function_call"]),
        ("", ["message"]),
    ],
)
def test_output_items(respond, text, types):
    output = respond(text, tools=[TOOL]).output
    assert [item.type for item in output] == types
    assert all(json.loads(item.arguments) == {"city": "大阪"} for item in output if item.type == "function_call")


def test_token_limit_gives_an_incomplete_response(respond):
    response = respond("<think>Hm", "length")
    assert (response.status, response.incomplete_details.reason) == ("incomplete", "max_output_tokens")
    assert [(item.status, item.content[0].text) for item in response.output] == [("incomplete", "Hm")]
    assert response.usage.output_tokens_details.reasoning_tokens == len("<think>Hm")


def test_logprobs_cover_the_text(respond):
    [part] = respond(" é", top_logprobs=2).output[0].content
    assert bytes(byte for token in part.logprobs[:3] for byte in token.bytes).decode() == " é"
    assert [top.logprob for top in part.logprobs[0].top_logprobs] == [-1.0, -2.0]


def test_filters_apply(respond):
    assert "a@b.example" not in respond("Ask a@b.example now", settings={"filters": (MAIL,)}).output_text


def test_engine_request_equals_that_of_the_same_chat(post, chat):
    thought = {"type": "reasoning", "id": "rs_1", "summary": [], "content": [{"type": "reasoning_text", "text": "Hm."}]}
    said = {"role": "assistant", "content": [{"type": "output_text", "text": "Wait.", "annotations": []}]}
    items = [USER, thought, said, CALLED, CALLED | {"call_id": "c2"}, RESULT, RESULT | {"call_id": "c2"}, said, said]
    calls = [{"id": name, "function": {"name": "weather", "arguments": CALLED["arguments"]}} for name in ("c1", "c2")]
    messages = [
        {"role": "system", "content": "Be brief."},
        USER,
        {"role": "assistant", "content": "Wait.", "reasoning_content": "Hm.", "tool_calls": calls},
        *({"role": "tool", "content": "晴れ", "tool_call_id": name} for name in ("c1", "c2")),
        *[{"role": "assistant", "content": "Wait."}] * 2,
    ]
    backend, same = FakeBackend(), {"temperature": 0.5, "top_p": 0.9, "seed": 3, "top_k": 7, "model": "helper"}
    settings, tools = {"max_length": 999}, [{"type": "function", "function": {"name": "weather", "parameters": CITY}}]
    answer = post(backend, settings, input=items, instructions="Be brief.", tools=[TOOL], max_output_tokens=9, **same)
    assert answer.status_code == 200 and "x-lmray-ignored" not in answer.headers
    chat(backend, settings, messages=messages, tools=tools, max_tokens=9, **same)
    ours, theirs = ((request.prompt_ids, request.sampling, request.adapter) for request in backend.requests)
    assert ours == theirs


def test_schema_and_forced_call_become_the_grammar_of_the_same_chat(post, chat):
    pytest.importorskip("llguidance")
    backend, function = FakeBackend(), {"name": "weather", "parameters": CITY}
    post(backend, text={"format": {"type": "json_schema", "name": "city", "schema": CITY}})
    chat(backend, response_format={"type": "json_schema", "json_schema": {"name": "city", "schema": CITY}})
    post(backend, tools=[TOOL], tool_choice={"type": "function", "name": "weather"})
    chat(
        backend,
        tools=[{"type": "function", "function": function}],
        tool_choice={"type": "function", "function": function},
    )
    first, second, third, fourth = (request.sampling.grammar for request in backend.requests)
    assert None is not first == second != third == fourth is not None


def test_fields_without_effect_are_named(post):
    fields = {
        "store": True,
        "reasoning": {"effort": "low", "summary": "auto"},
        "include": ["reasoning.encrypted_content"],
    }
    ignored = post(FakeBackend(), seed=1, truncation="disabled", **fields).headers["x-lmray-ignored"].split(", ")
    assert sorted(ignored) == ["include.reasoning.encrypted_content", "reasoning.effort", "reasoning.summary", "store"]


@pytest.mark.parametrize(
    ("fields", "param", "fact"),
    [
        ({"previous_response_id": "resp_1"}, "previous_response_id", "send the earlier input and output items"),
        ({"background": True}, "background", "not supported"),
        ({"n": 2}, "n", "not supported"),
        ({"tools": [TOOL, {"type": "web_search"}]}, "tools.1", "no built-in tools"),
        ({"input": [{"type": "item_reference", "id": "msg_1"}]}, "input.0", "`item_reference`"),
        (
            {"input": [USER | {"content": [{"type": "input_file", "file_id": "f"}]}]},
            "input.0.content.0",
            "`input_file`",
        ),
        ({"input": [USER, RESULT]}, "input.1.call_id", "no earlier `function_call`"),
        ({"input": [USER, {"type": "function_call", "name": "f"}]}, "input.1", "needs `call_id`"),
        ({"input": [USER | {"output": "lost"}]}, "input.0", "cannot have `output`"),
        ({"input": [USER, CALLED, CALLED | {"arguments": "[]"}]}, "input.2.arguments", "JSON object"),
        ({"input": [USER] * 5}, "input", "up to 4"),
        ({"input": "x" * 300}, "input", "tokens long"),
        ({"text": {"format": {"type": "json_schema"}}}, "text.format", "require each other"),
        ({"tools": [TOOL], "tool_choice": {"type": "allowed_tools", "tools": []}}, "tool_choice.tools", "at least 1"),
        ({"tools": [TOOL], "tool_choice": {"type": "function", "name": "wether"}}, "tool_choice", "weather"),
    ],
)
def test_bad_request_names_its_own_field(post, fields, param, fact):
    backend = FakeBackend()
    answer = post(backend, {"limits": HttpLimits(max_messages=4)}, **fields)
    error = answer.json()["error"]
    assert (answer.status_code, error["param"], backend.requests) == (400, param, []) and fact in error["message"]


def test_stream_that_breaks_off_ends_as_failed(post, ids):
    backend = FakeBackend(ids("abc"), error=RemoteError("replica", "died"), fails_after=2)
    response = read_events(post(backend, stream=True).text)[-1]["response"]
    assert (response["status"], response["error"]["message"]) == ("failed", "died")
    assert [(item["status"], item["content"][0]["text"]) for item in response["output"]] == [("incomplete", "ab")]


def test_key_is_required(post):
    assert post(FakeBackend(), {"keys": (key("mine"),)}).status_code == 401


def test_client_sends_its_own_output_back(tokenizer, ids):
    backend = FakeBackend(ids(f"<think>Hm.</think>Wait.{CALL}"))
    app = make_app(backend, tokenizer, GatewaySettings("tiny", 999))
    with listening(app, path="/v1") as url, openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client:
        with client.responses.stream(model="tiny", input=[USER], tools=[TOOL]) as stream:
            output = stream.get_final_response().output
        items = [USER, *output, RESULT | {"call_id": output[-1].call_id}]
        client.responses.create(model="tiny", input=items, tools=[TOOL])
    prompt = tokenizer.decode(backend.requests[1].prompt_ids)
    assert all(piece in prompt for piece in ("[Hm.]", "大阪!", "assistant\nWait.", "tool\n晴れ"))


def test_image_reaches_the_engine(tmp_path):
    tokenizer, backend = load_tokenizer(tiny_family_folder(tmp_path, "idefics3")), FakeBackend()
    app = make_app(backend, tokenizer, GatewaySettings("tiny", 999))
    with listening(app, path="/v1") as url, openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client:

        def send(address: str) -> None:
            content = [{"type": "input_text", "text": "What?"}, {"type": "input_image", "image_url": address}]
            client.responses.create(model="tiny", instructions="Look.", input=[{"role": "user", "content": content}])

        send(f"data:image/png;base64,{base64.b64encode(make_image_bytes(1)).decode()}")
        with pytest.raises(openai.BadRequestError) as caught:
            send("data:image/png;base64,AAAA")
    assert [len(request.images) for request in backend.requests] == [1]
    assert caught.value.param == "input.0.content.1.image_url"
