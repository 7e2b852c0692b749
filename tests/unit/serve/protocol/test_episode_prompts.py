"""An episode has the very prompts that the endpoint builds for a client of the same conversation."""

from __future__ import annotations

import json

import pytest

from lmray.inference.episodes.tools import describe_tools
from tests.unit.inference.episodes.environments import make_request, play
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.protocol.test_tool_formats import CALLS, HERMES, JSON, make_tokenizer

OWN_TEMPLATES = {
    "hermes": "<tool_call>\n{{ f | tojson }}\n</tool_call>",
    "llama": '{"name": "{{ f.name }}", "parameters": {{ f.arguments | tojson }}}',
}
TURNS = CALLS | {"hermes": HERMES, "llama": f'{{"name": "weather", "parameters": {JSON}}}'}


def weather(zip: str, days: int) -> str:
    """The forecast.

    Args:
        zip: Where.
        days: How far ahead.
    """
    return json.dumps({zip: "晴れ" * days}, ensure_ascii=False)


@pytest.fixture
def tokenizer(form):
    if form not in OWN_TEMPLATES:
        return make_tokenizer(form)
    tokenizer = make_tokenizer.__wrapped__("unknown")
    tokenizer.chat_template = (
        "{% if tools %}ipython {{ tools | tojson }}{% endif %}{% for m in messages %}{{ m.role }}:{{ m.content }}"
        "{% for call in m.tool_calls or [] %}{% set f = call.function %}" + OWN_TEMPLATES[form] + "{% endfor %}"
        "{% endfor %}{% if add_generation_prompt %}assistant:{% endif %}"
    )
    return tokenizer


@pytest.mark.parametrize("form", TURNS)
def test_prompts_equal_the_endpoints(chat, ids, tokenizer, form):
    answer = "<|channel|>final<|message|>Dry." if form == "harmony" else "Dry."
    turns = [TURNS[form], TURNS[form], answer]
    fields = {"environment": None, "tools": (f"{__name__}:weather",)}
    episode, requests = play(turns, make_request("Rain?"), tokenizer, **fields)
    assert (episode.stop_reason, episode.num_turns, episode.num_tool_errors) == ("answer", 3, 0)

    messages = [{"role": "user", "content": "Rain?"}]
    for turn, request in zip(turns, requests, strict=True):
        backend = FakeBackend(ids(turn))
        settings = {"separate_reasoning": True, "max_length": 2000}
        response = chat(backend, settings, messages=messages, tools=describe_tools({"weather": weather}))
        assert backend.requests[0].prompt_ids == request.prompt_ids

        message = response.json()["choices"][0]["message"]
        messages.append(message)
        for call in message.get("tool_calls", ()):
            result = weather(**json.loads(call["function"]["arguments"]))
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})
    assert [message["content"] or "" for message in messages[1:]] == [item["content"] for item in episode.messages]
