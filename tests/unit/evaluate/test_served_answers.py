"""The comparison of an endpoint's answers with a report's, on scripted replies."""

from __future__ import annotations

import random

from lmray.components.tasks._judge.chat import ChatReply
from lmray.components.tasks._judge.config import ChatServer
from lmray.components.tasks.accuracy import Accuracy
from lmray.components.tasks.base import Task
from lmray.components.tasks.f1 import F1
from lmray.components.tasks.json_match import JsonMatch
from lmray.data.base import Example
from lmray.evaluate.served_answers import ScoredRows, compare_answers
from lmray.models.call import ModelCall

SYSTEM = {"role": "system", "content": "Route it."}
USER = {"role": "user", "content": "wifi"}
LABELS = Accuracy(labels=("hr", "net"))
GREEDY = ModelCall(decoding="greedy", system_message="Route it.")


def compare(
    stored,
    *,
    task: Task = LABELS,
    call: ModelCall | None = GREEDY,
    expected="net",
    prompt=(SYSTEM, USER),
    tolerance=0.02,
    **replies,
):
    """The comparison, and the first body of each call. A call without `replies` gets the `stored` answers."""
    turns = (*prompt, {"role": "assistant", "content": expected})
    examples = [Example(turns, f"rows:{row}") for row in range(len(stored))]
    bodies = {}

    def ask(requests, name):
        bodies[name] = requests[0].make_body(ChatServer(url="http://127.0.0.1"))
        return [ChatReply(one) if isinstance(one, str) else one for one in replies.get(name, stored)]

    return compare_answers(ScoredRows(examples, stored, [task], 7), call, ask, tolerance=tolerance), bodies


def test_an_app_sends_only_the_rows_own_messages():
    for call in (GREEDY, None):
        comparison, bodies = compare(["net"], call=call)
        assert comparison.verdict == "same"
        assert bodies == {"app": {"messages": [USER]}}


def test_a_system_message_that_no_endpoint_supplies_is_sent():
    _, bodies = compare(["net"], call=ModelCall(decoding="greedy", row_parts=("system",)))
    assert bodies["app"]["messages"] == [SYSTEM, USER]

    _, bodies = compare(["net"], prompt=(SYSTEM, USER, SYSTEM, USER))
    assert bodies["app"]["messages"] == [SYSTEM, USER, SYSTEM, USER]


def test_a_lower_score_fails_beyond_the_tolerance_even_if_the_exact_call_is_right():
    served = ["net"] * 9 + ["hr"]
    comparison, bodies = compare(["net"] * 10, app=served)

    assert comparison.verdict == "worse"
    assert [(one.row, one.report, one.endpoint) for one in comparison.calls["app"].differences] == [
        ("rows:9", "net", "hr")
    ]
    assert comparison.calls["as_scored"].num_same == 10
    assert bodies["as_scored"] == {
        "messages": [SYSTEM, USER],
        "temperature": 0,
        "max_tokens": 7,
        "repetition_penalty": 1,
    }
    assert compare(["net"] * 10, app=served, tolerance=0.1)[0].verdict == "close"


def test_scores_that_hide_a_broken_endpoint_do_not_pass():
    assert compare(["net"], app=["net and so on"])[0].verdict == "worse"
    assert compare(["hr"], app=["nonsense"])[0].verdict == "different"
    assert compare(["net"], app=[ChatReply("net", is_refusal=True)])[0].verdict == "worse"


def test_free_text_is_judged_by_the_ordinary_call():
    comparison, bodies = compare(["net"], task=F1(), app=["sampled"])

    assert comparison.verdict == "worse"
    assert bodies["app"] == {"messages": [USER]}
    assert comparison.calls["as_scored"].num_same == 1


def test_a_sampled_score_may_fall_by_chance_but_no_further():
    generator = random.Random(0)
    call = GREEDY.with_temperature(0.7)

    def draw(share):
        return ["net" if generator.random() < share else "hr" for _ in range(100)]

    def judge(share):
        return compare(draw(0.7), task=F1(), call=call, app=draw(share))[0].verdict

    assert [judge(0.7) for _ in range(10)] == ["close"] * 10
    assert [judge(0.2) for _ in range(3)] == ["worse"] * 3
    assert compare(["net"], task=F1(), call=call, app=["hr"])[1]["as_scored"]["temperature"] == 0.7


def test_only_an_answer_that_the_limit_has_cut_off_counts_as_continued():
    cut, _ = compare(["ne"], app=["net"], as_scored=[ChatReply("ne", is_truncated=True)])
    assert cut.verdict == "same"
    assert cut.calls["app"].num_continued == 1

    never_stops, _ = compare(["net"], app=["net net net"], as_scored=[ChatReply("net net", is_truncated=True)])
    assert never_stops.calls["app"].num_continued == 0


def test_tool_calls_are_compared_parsed_and_without_reasoning():
    expected = '{"name":"route","arguments":{"team":"net"}}'
    stored = [f"<think>Hm.</think><tool_call>\n{expected}\n</tool_call>"]
    for team, verdict in (("net", "same"), ("hr", "worse")):
        reply = ChatReply("", functions=[{"name": "route", "arguments": f'{{"team": "{team}"}}'}])
        assert compare(stored, task=JsonMatch(), expected=expected, app=[reply])[0].verdict == verdict
