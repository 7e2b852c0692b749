"""Logs of a gateway: their layouts, the rows that are left out, and conversations that grow."""

from __future__ import annotations

import csv
import json
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.data.examples import read_examples
from lmray.data.guessing.guess import inspect_source
from lmray.data.prompts import read_prompts
from lmray.data.spec import DataSpec, PromptSpec
from lmray.errors import DataError
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.train.planning.plan import make_plan

TOOLS = [
    {"type": "function", "function": {"name": name, "parameters": {"type": "object", "properties": properties}}}
    for name, properties in {"add": {"a": {"type": "number"}}, "find": {"city": {"type": "string"}}}.items()
]


def user(text: str) -> dict[str, Any]:
    return {"role": "user", "content": text}


def says(text: str | None, **fields: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": text, **fields}


def calls(name: str, arguments: Any, id: str = "call_1", text: str | None = None) -> dict[str, Any]:
    return says(text, tool_calls=[{"id": id, "type": "function", "function": {"name": name, "arguments": arguments}}])


def respond(message: dict[str, Any], finish_reason: str | None = "stop") -> dict[str, Any]:
    return {"object": "chat.completion", "choices": [{"message": message, "finish_reason": finish_reason}]}


def log(*turns: dict[str, Any], finish_reason: str | None = "stop", **fields: Any) -> dict[str, Any]:
    """The row whose response is the last of `turns`."""
    request = {"model": "big", "messages": list(turns[:-1]), **fields}
    return {"timestamp": 1, "request": request, "response": respond(turns[-1], finish_reason)}


def read(path, rows=None, *, data: dict[str, Any] | None = None, **options: Any):
    if rows is not None:
        write_jsonl(path, rows)
    return read_examples(DataSpec(train=[{"source": str(path)}], **data or {}), **options)


def get_dropped(splits) -> dict[str, int]:
    assert splits.skipped_rows is None
    assert splits.num_read == len(splits.train) + len(splits.eval) + sum(splits.dropped.values())
    return {reason: count for reason, count in splits.dropped.items() if count}


def save(path, rows: list[dict[str, Any]]) -> None:
    if path.suffix == ".jsonl":
        write_jsonl(path, rows)
        return
    if path.stem == "text":
        rows = [{name: to_cell(cell) for name, cell in row.items()} for row in rows]
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
        return
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)


def to_cell(value: Any) -> Any:
    return json.dumps(value) if isinstance(value, dict | list) else value


LAYOUTS = {
    "flywheel": lambda request, response: {"workload_id": "w", "request": request, "response": response},
    "capitals": lambda request, response: {"Request": request, "Response": response},
    "spend logs": lambda request, response: {
        "call_type": "acompletion" if response else "",
        "messages": "{}",
        "response": response,
        "proxy_server_request": request | {"metadata": {"authorization": "REDACTED_BY_LITELM"}},
    },
    "standard payload": lambda request, response: {
        "call_type": "acompletion",
        "status": "success" if response else "failure",
        "messages": request["messages"],
        "response": response,
        "model_parameters": {"tools": request["tools"]},
    },
    "batch": lambda request, response: {
        "custom_id": "r",
        "body": request,
        "response": response and {"status_code": 200, "body": response},
        "error": None if response else {"code": "batch_expired"},
    },
}


FILES = ("structs.parquet", "pandas.csv", "text.csv", "rows.jsonl", "text.parquet")


@pytest.mark.parametrize(("layout", "file"), list(zip(LAYOUTS, FILES, strict=True)))
def test_layouts_give_the_same_examples(tmp_path, layout, file):
    answers = [None, respond(calls("add", {"a": 2})), respond(calls("find", {"city": "Oslo"})), respond(says("Hi."))]
    requests = [{"messages": [user(f"q{number}")], "tools": TOOLS} for number in range(4)]
    path = tmp_path / file
    save(path, list(map(LAYOUTS[layout], requests, answers, strict=True)))

    splits = read(path)
    completions = ['{"name": "add", "arguments": {"a": 2}}', '{"name": "find", "arguments": {"city": "Oslo"}}', "Hi."]
    assert [example.completion for example in splits.train] == completions
    assert [example.prompt for example in splits.train] == [(user("q1"),), (user("q2"),), (user("q3"),)]
    assert all(example.tools == tuple(TOOLS) for example in splits.train)
    assert get_dropped(splits) == {"failed": 1} and "gateway_log with tools; 3 rows" in splits.formats[0]

    assert list(read(path, require_completion=False).train) == list(splits.train)
    assert inspect_source(str(path)).source.mapping is None
    prompts = [row.prompt for row in read_prompts(PromptSpec(sources=[{"source": str(path)}]))]
    assert [(prompt.messages, prompt.tools) for prompt in prompts] == [
        (tuple(request["messages"]), tuple(TOOLS)) for request in requests
    ]


GOOD = log(user("q"), says("a"))
SHORTENED = "The start... (litellm_truncated skipped 900 chars. Truncation is a DB storage safeguard.) ...the end"
LEFT_OUT = {
    "failed": [
        *(GOOD | {"response": cell} for cell in (None, "", "null", {}, {"error": {"message": "busy"}})),
        GOOD | {"response": {"status_code": 429, "body": "slow down"}},
        GOOD | {"response": {"object": "error", "message": "too long"}},
        GOOD | {"status": "failure"},
        {"request": GOOD["request"]},
    ],
    "cut off": [
        *(log(user("q"), says("and th"), finish_reason=reason) for reason in ("length", "abort", None)),
        log(user("q"), calls("add", '{"a": '), finish_reason="length"),
    ],
    "stopped by a content filter": [log(user("q"), says(None), finish_reason="content_filter")],
    "refused": [log(user("q"), says(None, refusal="I cannot."))],
    "with an empty response": [log(user("q"), says(None)), log(user("q"), says("<think>hm</think>"))],
    "with a malformed tool call": [
        log(user("q"), calls("add", "{a: 1}")),
        log(user("q"), calls("add", "[1]"), {"role": "tool", "content": "?"}, says("Sorry.")),
    ],
    "with a prefilled response": [log(user("q"), says("{"), says('"a": 1}'))],
    "redacted or shortened in the log": [
        log(user("redacted-by-litellm"), says("a")),
        log(user("q"), says("[REDACTED]")),
        log(user(SHORTENED), says("a")),
        GOOD | {"response": {"text": "redacted-by-litellm"}},
        GOOD | {"response": "{'id': 'c...truncated by litellm, this logger does not support large content"},
        {"call_type": "acompletion", "messages": {}, "proxy_server_request": {}, "response": {}},
    ],
    "not a chat completion": [
        {"request": {"model": "e", "input": "q"}, "response": {"object": "list", "data": [{"embedding": [1.0]}]}},
        {"request": {"model": "r", "input": [user("q")]}, "response": {"object": "response", "output": [says("a")]}},
        {"call_type": "aembedding", "messages": [user("q")], "model_parameters": {}, "response": {"data": []}},
        GOOD | {"response": {"type": "message", "content": [{"type": "text", "text": "a"}]}},
        GOOD | {"response": {"choices": [{"delta": {"content": "a"}}]}},
        GOOD | {"response": "Bad Gateway"},
    ],
}


@pytest.mark.parametrize("reason", LEFT_OUT)
def test_rows_without_a_complete_response_are_counted_and_are_not_bad(tmp_path, reason):
    rows = LEFT_OUT[reason]
    splits = read(tmp_path / "log.jsonl", [*rows, GOOD])
    assert [example.completion for example in splits.train] == ["a"]
    assert get_dropped(splits) == {reason: len(rows)} and f"({len(rows)} {reason})" in splits.formats[0]
    with pytest.raises(DataError, match=f"{len(rows)} {reason}"):
        read(tmp_path / "none.jsonl", rows)


def test_prompts_leave_out_other_calls_and_count_them(tmp_path):
    path = write_jsonl(tmp_path / "log.jsonl", [*LEFT_OUT["not a chat completion"][:3], *LEFT_OUT["cut off"]])
    prompts = read_prompts(PromptSpec(sources=[{"source": str(path)}]))
    assert len(prompts) == 4 and "3 not a chat completion" in prompts.formats[0]


def test_unreadable_rows_are_still_bad_rows(tmp_path):
    rows = [GOOD, GOOD | {"request": '{"messages": ['}, {"messages": [user("q"), says("b")]}, log({}, says("a"))]
    with pytest.raises(DataError, match=r"(?s)3 of 4 rows.*:2: column `request`.*:3: is in the format `messages`"):
        read(tmp_path / "log.jsonl", rows)


def test_other_data_with_such_columns_is_no_log(tmp_path):
    texts = write_jsonl(tmp_path / "texts.jsonl", [{"request": "q", "response": '{"choices": "a"}'}] * 2)
    assert inspect_source(str(texts)).source.mapping.name == "columns"
    rows = [{"messages": [user("q"), says("b")], "response": "b"}, GOOD | {"prompt": "q", "completion": "b"}]
    rows.append(GOOD | {"messages": [user("q"), says("b")]})
    rows.append(GOOD | {"conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "b"}]})
    for number, row in enumerate(rows):
        assert [example.completion for example in read(tmp_path / f"{number}.jsonl", [row] * 2).train] == ["b", "b"]


def test_the_first_complete_choice_is_read_and_unread_fields_are_counted(tmp_path):
    several = log(user("q"), says("cut"), finish_reason="length", response_format={"type": "json_object"})
    several["response"]["choices"] += [*respond(says("whole"))["choices"], *respond(says("other"))["choices"]]
    appended = log(user("r"), says("once"), says("once"), system="Be brief.")
    splits = read(tmp_path / "log.jsonl", [several, appended])
    contents = [[turn["content"] for turn in example.messages] for example in splits.train]
    assert contents == [["q", "whole"], ["Be brief.", "r", "once"]]
    assert "1 with unread `response_format`, 1 with unread further `choices`" in splits.formats[0]


def test_of_a_growing_conversation_the_longest_is_kept_in_any_spelling_order_and_file(tmp_path):
    result = {"role": "tool", "tool_call_id": "x", "content": "3"}
    echo = [user("Sum?"), calls("add", {"b": 2.0, "a": "é"}, id="x", text=""), result]
    later = [
        {"role": "user", "content": [{"type": "text", "text": "Sum?"}]},
        *echo[1:],
        says("It is 3."),
        user("Sure?"),
    ]
    first = log(user("Sum?"), calls("add", '{"a":"\\u00e9","b":2}', text="Let me see."), tools=TOOLS)
    second = log(*echo, says("<think>So.</think>It is 3.\n"), tools=TOOLS)
    third = log(*later, says("Yes."), tools=TOOLS[::-1])
    failed = log(*later, says("Yes."), user("Why?"), says("Bec"), finish_reason="length", tools=TOOLS)
    other_call = log(user("Sum?"), calls("add", '{"a": "é", "b": 3}'), tools=TOOLS)
    other_tools = log(user("Sum?"), calls("add", '{"a": "é", "b": 2}'), tools=TOOLS[:1])
    monday = write_jsonl(tmp_path / "monday.jsonl", [third, first, other_call])
    tuesday = write_jsonl(tmp_path / "tuesday.jsonl", [second, failed, third, other_tools])

    for sources in ([tmp_path / "*.jsonl"], [monday, tuesday]):
        splits = read_examples(DataSpec(train=[{"source": str(source)} for source in sources]))
        assert [example.where for example in splits.train] == [f"{monday}:1", f"{monday}:3", f"{tuesday}:4"]
        assert get_dropped(splits) == {"continued by a longer row": 2, "logged again": 1, "cut off": 1}

    held_out = read(monday, data={"eval": {"sources": [{"source": str(tuesday)}]}})
    assert [example.where for example in held_out.eval] == [f"{tuesday}:3", f"{tuesday}:4"]


def test_a_cut_off_response_is_not_trained_as_the_history_of_a_later_row(tmp_path):
    turns = [user("a"), says("b"), user("c"), says("cut of"), user("Go on."), says("f.")]
    rows = [log(*turns[:2]), log(*turns[:4], finish_reason="length"), log(*turns)]
    splits = read(tmp_path / "log.jsonl", rows)
    assert [example.messages for example in splits.train] == [tuple(turns[:2])]
    assert get_dropped(splits) == {"cut off": 1, "continuing an incomplete or refused response": 1}


@pytest.mark.slow
def test_the_plan_splits_whole_conversations_and_accounts_for_every_row(tmp_path, tiny_model):
    conversations = [[user(f"q{n}"), says("a"), user("and?"), says(f"b{n}")] for n in range(10)]
    rows = [log(*turns[:length]) for turns in conversations for length in (2, 4)]
    path = write_jsonl(tmp_path / "log.jsonl", [*LEFT_OUT["failed"][:1] * 25, *rows])
    job = tiny_job(tiny_model, path, tmp_path / "store", data__eval__split=0.2, data__eval__by=None)
    text = "\n".join(make_plan(job).lines())
    assert "45 rows = 8 trained + 2 held out + 35 dropped (10 continued by a longer row, 25 failed)" in text


@pytest.mark.parametrize("indent", [None, 2])
def test_a_file_of_one_call_is_one_row(tmp_path, indent):
    rows = [
        {"request": GOOD["request"], "response": GOOD["response"]},
        {"timestamp": 1, "request": GOOD["request"], "error": "busy"},
        LEFT_OUT["not a chat completion"][0],
    ]
    for number, row in enumerate(rows):
        (tmp_path / f"call-{number}.json").write_text(json.dumps(row, indent=indent), "utf-8")
    splits = read(tmp_path / "call-*.json")
    assert [example.completion for example in splits.train] == ["a"]
    assert get_dropped(splits) == {"failed": 1, "not a chat completion": 1}


def test_a_null_argument_stays(tmp_path):
    (example,) = read(tmp_path / "log.jsonl", [log(user("q"), calls("find", '{"city": null}'))]).train
    assert example.messages[-1]["tool_calls"][0]["function"]["arguments"] == {"city": None}
