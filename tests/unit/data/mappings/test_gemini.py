"""Gemini's conversation format."""

import pytest

from lmray.data.base import DataRow
from lmray.data.mappings.gemini import Gemini
from lmray.errors import DataError


def turn(role: str, *parts: dict) -> dict:
    return {"role": role, "parts": list(parts)}


def test_parts_calls_and_responses_are_normalized():
    called = {"functionCall": {"name": "weather", "args": {"city": "Rome"}}, "text": None}
    contents = [
        turn("user", {"text": "Weather "}, {"text": "in Rome?"}),
        turn("model", {"text": "I look it up.", "thought": True}, called),
        turn("user", {"functionResponse": {"name": "weather", "response": {"sky": "clear"}}}),
        turn("model", {"text": "Clear."}),
    ]
    tools = [{"functionDeclarations": [{"name": "weather"}]}]
    value = {"contents": contents, "system_instruction": "Be brief.", "tools": tools}
    example = Gemini().to_example(DataRow("f:1", value))
    system, prompt, call, answer, final = example.messages
    assert system == {"role": "system", "content": "Be brief."}
    assert prompt == {"role": "user", "content": "Weather in Rome?"}
    assert call["tool_calls"][0]["function"] == {"name": "weather", "arguments": {"city": "Rome"}}
    assert call["content"] == "" and call["reasoning_content"] == "I look it up."
    assert (answer["role"], answer["name"], answer["content"]) == ("tool", "weather", '{"sky": "clear"}')
    assert final == {"role": "assistant", "content": "Clear."}
    assert example.tools == ({"type": "function", "function": {"name": "weather"}},)
    assert Gemini().to_prompt(DataRow("f:1", value)).messages == example.messages[:-1]


@pytest.mark.parametrize(
    ("contents", "message"),
    [
        ([], "an empty list"),
        ([turn("assistant", {"text": "a"})], "role 'assistant'"),
        ([turn(["user"], {"text": "a"})], r"role \[.user.\]"),
        ([turn("user", {"inlineData": {"mimeType": "image/png"}})], "a part with inlineData"),
        ([turn("user", {"text": "a"})], "ends with a turn of `user`"),
    ],
)
def test_unsupported_content_is_reported(contents, message):
    with pytest.raises(DataError, match=message) as caught:
        Gemini().to_example(DataRow("f:1", {"contents": contents}))
    assert caught.value.where.startswith("f:1: column `contents`")
