"""A response says the same whether its tokens arrive one by one or several in an event, and how they are asked for."""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace

import pytest

from lmray.data.reasoning import ChannelStream
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.output.filters.regex import Regex
from lmray.inference.output.reasoning import ReasoningStream
from lmray.inference.protocol.completion import CompletionBuilder, Delta
from lmray.inference.protocol.tools_tagged import HermesParser
from lmray.serve.fleet.retry import Attempts, RequestGroup
from lmray.serve.http.generation import MAX_INLINE_TOKENS, UNSTREAMED_HOLD_S
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.store.artifacts.served import Canary
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.fleet.test_fleet import FakeReplicas, make
from tests.unit.serve.http.test_gateway import TOOL, sse
from tests.unit.serve.servers import key
from tests.unit.serve.stores import SmallStore

CALL = '<tool_call>{"name": "f", "arguments": {}}</tool_call>'
ANALYSIS = "<|channel|>analysis<|message|>"
TOOLS_TEMPLATE = "{{ tools }}{{ messages }}"


def join(events: list[TokenEvent], size: int) -> list[TokenEvent]:
    groups = [events[start : start + size] for start in range(0, len(events), size)]
    return [replace(group[-1], earlier_ids=tuple(event.token_id for event in group[:-1])) for group in groups]


class JoiningBackend(FakeBackend):
    def __init__(self, ids, size: int):
        super().__init__(ids)
        self.size = size

    async def stream(self, request):
        for event in join([event async for event in super().stream(request)], self.size):
            yield event


def summarize(deltas: list[Delta]) -> tuple:
    """All that a client or a metric can tell: each character and call in order, and the counts."""
    parts = []
    num_tokens = 0
    num_reasoning_tokens = 0
    for delta in deltas:
        parts += [("reasoning", character) for character in delta.reasoning]
        parts += [("text", character) for character in delta.text]
        parts += [call["function"] for call in delta.calls]
        num_tokens += delta.num_tokens
        if delta.reasoning:
            num_reasoning_tokens = num_tokens
    matches = [match for delta in deltas for match in delta.filter_matches]
    return parts, matches, num_tokens, num_reasoning_tokens, deltas[-1].finish_reason


@pytest.mark.parametrize(
    ("text", "make_options"),
    [
        ("plain 日本語<|im_end|>🙂 text", dict),
        ("one. Two. Three", lambda: {"stops": (". Th",)}),
        (f"before {CALL} between {CALL} after", lambda: {"calls": HermesParser()}),
        (f"before {CALL} between {CALL} after", lambda: {"calls": HermesParser(max_calls=1)}),
        (
            f"<think>\na  b\n</think>\n\nso {CALL}",
            lambda: {"reasoning": ReasoningStream(), "calls": HermesParser()},
        ),
        (f"{ANALYSIS}a<|end|><|channel|>final<|message|>b<|end|>{ANALYSIS}c", lambda: {"reasoning": ChannelStream()}),
        ("a secret and a secret", lambda: {"filters": [Regex(label="x", pattern="secret", replacement="X")]}),
        ("a secret" + " and more" * 40, lambda: {"filters": [Regex(label="x", pattern="secret")]}),
    ],
)
def test_joined_events_give_the_deltas_of_single_ones(tokenizer, ids, text, make_options):
    events = [*(TokenEvent("r", token_id) for token_id in ids(text)), TokenEvent("r", None, "stop")]

    def decode(size: int) -> list[Delta]:
        builder = CompletionBuilder(tokenizer, **make_options())
        deltas = []
        for event in join(events, size):
            deltas += builder.push_joined(event)
            if deltas[-1].finish_reason is not None:
                break
        return deltas

    for size in (2, 3, 7, len(events)):
        assert summarize(decode(size)) == summarize(decode(1)), size
    assert len(decode(len(events))) <= 5


def test_message_is_one_chunk(chat, ids):
    events = sse(chat(JoiningBackend(ids("abcdefg"), 4), stream=True).text)
    assert [event["choices"][0]["delta"].get("content") for event in events[1:-1]] == ["abcd", "efg", None]


@pytest.mark.parametrize(("stop", "num_tokens"), [([], 2 * MAX_INLINE_TOKENS + 1), (["bab"], 4)])
def test_usage_counts_a_long_message_up_to_its_stop_string(chat, ids, stop, num_tokens):
    body = chat(JoiningBackend(ids("ab" * MAX_INLINE_TOKENS), 10_000), stop=stop).json()
    assert body["choices"][0]["message"]["content"] == ("a" if stop else "ab" * MAX_INLINE_TOKENS)
    assert body["usage"]["completion_tokens"] == num_tokens


def test_responses_api_counts_reasoning_tokens_within_a_message(call, ids):
    def ask(size: int) -> dict:
        backend = JoiningBackend(ids("<think>\nwhy\n</think>\n\nbecause"), size)
        return call(backend, "POST", "/v1/responses", json={"model": "tiny", "input": "hi"}).json()

    joined = ask(100)
    assert [item["content"][0]["text"] for item in joined["output"]] == ["why", "because"]
    assert joined["usage"] == ask(1)["usage"]


def test_latencies_are_those_at_the_replica():
    metrics = GatewayMetrics()
    stats = RequestStats(metrics, "id", model="tiny")
    stats.record_submission(1)
    stats.submitted_s -= 1000.0
    whole = TokenEvent("r", None, "stop", earlier_ids=(5, 6, 7), held_s=900.0, prefill_s=60.0, inter_token_s=300.0)
    stats.record_event(whole, None)

    samples = {sample.name: sample.value for family in metrics.collect_requests() for sample in family.samples}
    assert samples["lmray_serve_time_to_first_token_seconds_sum"] == pytest.approx(100.0, abs=30.0)
    assert samples["lmray_serve_queue_time_seconds_sum"] == pytest.approx(40.0, abs=30.0)
    assert samples["lmray_serve_inter_token_latency_seconds_count"] == 3
    assert samples["lmray_serve_inter_token_latency_seconds_sum"] == 900.0
    assert stats.num_completion_tokens == 4


@pytest.mark.parametrize(
    ("settings", "fields", "pacing"),
    [
        ({}, {"stream": True}, (0.1, 0.0)),
        ({}, {}, (math.inf, UNSTREAMED_HOLD_S)),
        ({}, {"stop": "x"}, (0.1, 0.0)),
        ({}, {"tools": [TOOL], "tool_choice": TOOL}, (0.1, 0.0)),
        ({"filters": (Regex(label="x", pattern="y"),)}, {}, (0.1, 0.0)),
        ({"keys": (key("one"),)}, {}, (UNSTREAMED_HOLD_S, UNSTREAMED_HOLD_S)),
    ],
)
def test_tokens_are_asked_for_only_as_early_as_they_are_needed(call, tokenizer, monkeypatch, settings, fields, pacing):
    monkeypatch.setattr(tokenizer, "chat_template", TOOLS_TEMPLATE)
    monkeypatch.setattr("lmray.inference.protocol.openai.check_grammar", lambda grammar, where: None)
    backend = FakeBackend()
    body = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}], **fields}
    settings = {"stream_interval_s": 0.1, **settings}
    call(backend, "POST", "/v1/chat/completions", json=body, headers={"Authorization": "Bearer one"}, settings=settings)
    assert (backend.requests[0].stream_interval_s, backend.requests[0].first_token_hold_s) == pacing


@pytest.mark.parametrize(("has_canary", "hold_s"), [(False, 1.0), (True, 0.0)])
def test_first_token_is_not_held_while_a_canary_is_compared_by_it(tmp_path, has_canary, hold_s):
    small = SmallStore(tmp_path)
    small.keep("helper", "one", stage="production")
    if has_canary:
        small.keep("helper", "two", stage="staging")
    fleet = make(small, FakeReplicas(), Canary(share=0.5))

    async def main() -> Request:
        request = Request("r", (1,), SamplingParams(4), "helper", first_token_hold_s=1.0)
        return Attempts(request, RequestGroup(), fleet.catalog, fleet.canaries, lambda: 0.0).request

    assert asyncio.run(main()).first_token_hold_s == hold_s
