"""Requests to a chat server: the cache, rate limits and errors."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from io import BytesIO

import PIL.Image
import pytest
from fastapi import Response

from lmray.components.tasks._judge.chat import ChatClient, ChatReply, RateLimitError
from lmray.components.tasks._judge.config import ChatServer
from lmray.data.base import Prompt
from lmray.data.chat.contents import IMAGE_MARK
from lmray.errors import ConfigError, RemoteError
from lmray.evaluate.hosted.requests import ChatRequest
from lmray.evaluate.hosted.session import ChatSession, count_usage
from lmray.evaluate.hosted.usage import describe_counts
from lmray.inference.engines._remote.server import parse_retry_after, read_api_key
from lmray.models.vision.image import read_image


def ask(server, texts, *, model="big", max_tokens=8, progress=lambda done, total: None, is_teacher=False, **section):
    prompts = [Prompt(({"role": "user", "content": text},), "row") for text in texts]
    requests = [ChatRequest(prompt, {"model": model, "max_tokens": max_tokens}) for prompt in prompts]
    with closing(
        ChatSession(ChatServer(**server.section, **section), "teacher", storage=None, makes_training_data=is_teacher)
    ) as session:
        return session.ask(requests, progress)


def list_sent(server) -> str:
    return "".join(request["messages"][-1]["content"] for request in server.requests)


def test_replies_before_a_crash_and_duplicates_are_not_paid_twice(server):
    with pytest.raises(ZeroDivisionError):
        ask(server, "abcd", max_concurrency=1, progress=lambda done, total: 1 / (done - 2))
    outcomes = ask(server, "abcdd", max_concurrency=1)
    assert [one.reply.text for one in outcomes] == list("ABCDD") and list_sent(server) == "abcd"
    assert +count_usage(outcomes) == {
        "new": 2,
        "prompt_tokens": 20,
        "completion_tokens": 6,
        "cached": 3,
        "cached_tokens": 39,
    }

    assert not ask(server, "a", model="other")[0].is_cached
    assert not ask(server, "a", extra_body={"temperature": 1})[0].is_cached


def test_another_limit_repeats_only_the_replies_that_it_could_change(server):
    server.reply = lambda text: {"message": {"content": text}, "finish_reason": "length" if text == "b" else "stop"}
    ask(server, "ab")
    for limit, cached in ((8, [True, True]), (99, [True, False]), (2, [False, False])):
        assert [one.is_cached for one in ask(server, "ab", max_tokens=limit)] == cached


def test_an_unknown_finish_reason_is_a_refusal_only_for_a_teacher_who_asks_again(server):
    server.reply = lambda text: {"message": {"content": text}, "finish_reason": "OTHER"}
    outcomes = [ask(server, "a", is_teacher=is_teacher)[0] for is_teacher in (True, False, False, True)]
    assert [one.reply.is_refusal for one in outcomes] == [True, False, False, True]
    assert [one.is_cached for one in outcomes] == [False, False, True, False]


def test_replies_of_an_earlier_release_are_reused_with_a_warning_and_are_cut_off_at_their_limit(
    server, tmp_path, caplog
):
    ask(server, "ab")
    ask(server, "ab", is_teacher=True)
    assert "finish reason" not in caplog.text
    for path in (tmp_path / "store").rglob("*.json"):
        reply = json.loads(path.read_text())["reply"]
        path.write_text(json.dumps({"reply": reply, "max_tokens": 3 if reply["text"] == "B" else 8}))

    outcomes = ask(server, "ab", max_tokens=3, is_teacher=True)
    assert [(one.is_cached, one.reply.is_truncated) for one in outcomes] == [(True, False), (True, True)]
    assert caplog.text.count("finish reason") == 1 and str(tmp_path / "store" / "chat-replies") in caplog.text
    assert [one.is_cached for one in ask(server, "ab")] == [True, False]


def test_corrupt_entry_is_replaced(server, tmp_path):
    ask(server, "a")
    (entry,) = (tmp_path / "store").rglob("*.json")
    entry.write_text("{")
    assert [ask(server, "a")[0].is_cached for _ in range(2)] == [False, True]


def test_retry_after_holds_back_retries_and_other_requests(server, monkeypatch):
    sent_at_pause = []
    sleep = asyncio.sleep

    async def record(seconds):
        if seconds == 150.5:
            sent_at_pause.append(list_sent(server))
        else:
            await sleep(seconds)

    monkeypatch.setattr(asyncio, "sleep", record)
    server.reply = lambda text: Response("", 429, {"Retry-After": "150.5"}) if text == "a" else text
    assert [one.failure for one in ask(server, "ab", max_concurrency=1)] == ["request failed", None]
    assert sent_at_pause == ["a", "aa"]

    server.reply = lambda text: Response("", 429, {"Retry-After": "86400"})
    with pytest.raises(RemoteError, match="86400 s"):
        ask(server, "cd", max_concurrency=1)
    assert list_sent(server) == "aabc"


def test_retry_after_is_a_number_or_a_date():
    values = ("2", "Thu, 01 Jan 1970 00:01:00 GMT", "", "soon", "-1", "nan")
    assert [parse_retry_after(value, now=20.0) for value in values] == [2.0, 40.0, 0.0, 0.0, 0.0, 0.0]


def test_refusals_are_cached_and_failures_are_not(server):
    server.reply = {
        "a": {"message": {"content": None, "refusal": "No."}},
        "b": {"finish_reason": "content_filter"},
        "c": Response('{"error": {"code": "content_filter", "message": "filtered"}}', 400),
        "d": Response('{"choices": [{"message": {"content": [{"type": "text", "text": "D"}]}}]}'),
        "e": {"message": {"content": "half"}, "finish_reason": "error"},
        "f": Response("<html>"),
    }.get
    line = describe_counts(count_usage(ask(server, "abcdef")))
    assert "3 refused, 2 failed" in line and "no token count for 2" in line
    server.reply = str.upper
    assert [one.is_cached for one in ask(server, "abcdef")] == [True] * 4 + [False] * 2


def test_key_in_place_of_its_file_is_not_shown(tmp_path):
    key = "sk-" + "a1" * 20
    with pytest.raises(ConfigError, match="api_key_file") as caught:
        read_api_key(str(tmp_path / key))
    assert key not in str(caught.value)


def test_unknown_parameter_or_wrong_key_ends_the_run_early(server, tmp_path):
    with pytest.raises(ConfigError, match=r"(?s)top_k.*extra_body"):
        ask(server, map(str, range(50)), extra_body={"top_k": 1})
    assert len(server.requests) == 8

    (tmp_path / "key").write_text("sk-wrong")
    with pytest.raises(ConfigError, match="api_key_file") as caught:
        ask(server, "abc")
    assert len(server.requests) == 9 and "sk-wrong" not in str(caught.value)


def test_requests_are_concurrent_once_the_first_is_accepted(server, monkeypatch):
    open_texts = []
    seen = []

    async def complete(client, body):
        open_texts.append(body["messages"][0]["content"])
        await asyncio.sleep(0)
        seen.append("".join(open_texts))
        await asyncio.sleep(0)
        return ChatReply(open_texts.pop(0))

    monkeypatch.setattr(ChatClient, "complete", complete)
    with closing(ChatSession(ChatServer(**server.section), "teacher", storage=None, uses_cache=False)) as session:
        for texts in ("abcd", "ef"):
            session.ask([ChatRequest(Prompt(({"role": "user", "content": text},), "row"), {}) for text in texts])
    assert seen[0] == "a" and "bcd" in seen and seen[-1] == "ef"


@pytest.mark.parametrize("blocked", "ac")
def test_firewall_that_blocks_one_text_costs_its_row_and_a_forbidden_key_ends_the_run(server, blocked):
    page = Response("<html>Blocked by the content filter</html>", 403)
    server.reply = lambda text: page if text == blocked else text
    assert [one.failure is not None for one in ask(server, "abcd")] == [text == blocked for text in "abcd"]

    server.requests.clear()
    server.reply = lambda text: Response("This key is blocked", 403)
    with pytest.raises(ConfigError, match="api_key_file"):
        ask(server, "efgh")
    assert list_sent(server) == "ef"


def test_images_and_tool_calls_take_the_form_of_the_api(server):
    file = BytesIO()
    PIL.Image.new("RGB", (8, 8)).save(file, "PNG")
    call = {"type": "function", "function": {"name": "look", "arguments": {"at": 1}}}
    turns = (
        {"role": "user", "content": f"See {IMAGE_MARK}", "images": (read_image(file.getvalue(), "row"),)},
        {"role": "assistant", "content": "", "tool_calls": [call, call], "weight": 0},
        *[{"role": "tool", "content": "black"}] * 2,
    )
    with closing(ChatSession(ChatServer(**server.section), "teacher", storage=None)) as session:
        assert session.ask([ChatRequest(Prompt(turns, "row"), {"model": "big"})])[0].reply.text == "BLACK"
    user, assistant, first, second = server.requests[0]["messages"]
    assert user["content"][1]["image_url"]["url"].startswith("data:image/png;base64,")
    assert assistant["tool_calls"][0]["function"]["arguments"] == '{"at": 1}'
    assert [one["id"] for one in assistant["tool_calls"]] == [first["tool_call_id"], second["tool_call_id"]]
    assert first["tool_call_id"] != second["tool_call_id"]


def test_request_that_loses_a_rate_limit_to_others_keeps_its_tries(server, monkeypatch):
    """Only the first letter without a reply gets one, and the others meet the limit."""
    letters = "abcd"
    answered = []
    turns = [asyncio.Event() for _ in letters]

    async def complete(client, body):
        text = body["messages"][0]["content"]
        if text != letters[len(answered)]:
            await turns[len(answered)].wait()
            raise RateLimitError("server", "HTTP 429")
        await asyncio.sleep(0)
        turns[len(answered)].set()
        answered.append(text)
        return ChatReply(text)

    monkeypatch.setattr(ChatClient, "complete", complete)
    assert [one.failure for one in ask(server, letters)] == [None] * 4


def test_rejections_in_a_row_end_the_run_even_after_a_reply_and_long_rows_do_not(server):
    server.reply = lambda text: text if len(server.requests) == 1 else Response("Your plan has ended", 400)
    with pytest.raises(ConfigError, match="plan has ended"):
        ask(server, "0123456789", max_concurrency=1)

    server.reply = lambda text: Response("prompt is too long", 400)
    assert count_usage(ask(server, "0123456789"))["failed"] == 9
