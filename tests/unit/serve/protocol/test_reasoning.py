"""Separation of reasoning content, streaming and non-streaming."""

from __future__ import annotations

import pytest

from lmray.testing.tiny import CHATML
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.http.test_gateway import TOOL, sse
from tests.unit.serve.protocol.test_filters import MAIL
from tests.unit.serve.protocol.test_tools import CALL, TEMPLATE

OPENS = CHATML + "{% if add_generation_prompt %}<think>\n{% endif %}"


@pytest.fixture
def ask(call, ids):
    """Reasoning content and content for the output `text`, checked to be the same with and without streaming."""

    def run(text: str, **settings) -> tuple[str, str]:
        body = {"model": "tiny", "messages": [{"role": "user", "content": "2+2?"}]}
        whole, streamed = (
            call(FakeBackend(ids(text)), "POST", "/v1/chat/completions", json=body | more, settings=settings)
            for more in ({}, {"stream": True})
        )
        message = whole.json()["choices"][0]["message"]
        deltas = [event["choices"][0]["delta"] for event in sse(streamed.text)[:-1] if event["choices"]]
        found = message.get("reasoning_content", ""), message["content"]
        assert found == tuple("".join(one.get(key, "") for one in deltas) for key in ("reasoning_content", "content"))
        return found

    return run


@pytest.mark.parametrize(
    ("template", "text", "expected"),
    [
        (CHATML, "<think>\nPairs.\n</think>\n\nFour.", ("Pairs.", "Four.")),
        (OPENS, "Pairs.\n</think>\n\nFour.", ("Pairs.", "Four.")),
        (CHATML, "<think>Pairs, and", ("Pairs, and", "")),
        (CHATML, "<b>Four</b>", ("", "<b>Four</b>")),
    ],
)
def test_reasoning_content_is_separated(ask, tokenizer, monkeypatch, template, text, expected):
    monkeypatch.setattr(tokenizer, "chat_template", template)
    assert ask(text, separate_reasoning=True) == expected


def test_reasoning_stays_in_the_content_by_default(ask):
    assert ask("<think>Pairs.</think>Four.") == ("", "<think>Pairs.</think>Four.")


def test_filters_see_the_reasoning(ask):
    found = ask("<think>To a@b.de</think>To c@d.de", separate_reasoning=True, filters=(MAIL,))
    assert found == ("To [mail]", "To [mail]")


def test_tool_call_inside_reasoning_is_not_returned(call, ids, tokenizer, monkeypatch):
    monkeypatch.setattr(tokenizer, "chat_template", TEMPLATE)
    body = {"model": "tiny", "messages": [{"role": "user", "content": "?"}], "tools": [TOOL]}
    backend, settings = FakeBackend(ids(f"<think>{CALL}</think>No.")), {"separate_reasoning": True}
    message = call(backend, "POST", "/v1/chat/completions", json=body, settings=settings).json()["choices"][0][
        "message"
    ]
    assert (message["reasoning_content"], message["content"]) == (CALL, "No.") and "tool_calls" not in message


@pytest.mark.parametrize(("opening", "rest"), [("", "<think>\nHm.\n</think>\n\n"), ("<think>\n", "Hm.\n</think>\n\n")])
def test_a_strict_tool_keeps_reasoning_apart_if_the_markers_are_plain_text(
    call, ids, tokenizer, monkeypatch, opening, rest
):
    assert not {"<think>", "<tool_call>"} & tokenizer.get_added_vocab().keys()
    template = TEMPLATE + f"{{% if add_generation_prompt %}}{opening}{{% endif %}}"
    monkeypatch.setattr(tokenizer, "chat_template", template)
    strict = TOOL | {"function": TOOL["function"] | {"strict": True}}
    body = {"model": "tiny", "messages": [{"role": "user", "content": "?"}], "tools": [strict]}

    backend = FakeBackend(ids(rest + CALL))
    response = call(backend, "POST", "/v1/chat/completions", json=body, settings={"separate_reasoning": True})
    message = response.json()["choices"][0]["message"]
    assert not message["content"]
    assert message["reasoning_content"] == "Hm."
    assert len(message["tool_calls"]) == 1
