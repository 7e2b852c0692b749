"""A server's cut-off and unreadable replies."""

from __future__ import annotations

import pytest
from fastapi import Response

from lmray.config import Document, decode
from lmray.errors import ConfigError, DataError
from lmray.job import EvaluateJob
from lmray.pipeline.gates import evaluate_gates
from lmray.testing.jobs import write_jsonl
from tests.support.in_process import run_in_process

pytestmark = pytest.mark.integration
CUT_OFF = {"message": {"content": "[1"}, "finish_reason": "length"}


@pytest.fixture
def job(server, tiny_model, tmp_path):
    """Each of its five prompts is its own right answer. One request is open at a time."""
    rows = [{"prompt": f"[{number}]", "completion": f"[{number}]"} for number in range(5)]
    sources = [{"source": str(write_jsonl(tmp_path / "rows.jsonl", rows))}]
    tree = {
        "name": "hosted",
        "model": {"source": str(tiny_model)},
        "data": {"train": sources, "eval": {"sources": sources}},
        "targets": [{"label": "base", "model": "big", "server": server.section | {"max_concurrency": 1}}],
        "evaluate": {"tasks": ["json_match"]},
    }
    return decode(EvaluateJob, Document("job", tree))


def list_limits(server, prompt):
    return [body["max_tokens"] for body in server.requests if body["messages"][-1]["content"] == prompt]


def test_only_cut_off_replies_are_requested_again_and_the_limit_is_bounded(server, job):
    needed = {"[0]": 10**6, "[1]": 1000}

    def reply(prompt):
        return CUT_OFF if server.requests[-1]["max_tokens"] < needed.get(prompt, 0) else f"```json\n{prompt}\n```"

    server.reply = reply
    details = run_in_process(job).details
    shares = {"eval.cut_off": 0.2, "eval.no_json": 0.2, "eval.json_fenced": 0.8}
    assert details["targets"]["base"] == {"eval.json_match": 0.8, **shares}
    assert [list_limits(server, f"[{row}]") for row in range(3)] == [[128, 512, 2048, 8192], [128, 512, 2048], [128]]
    assert details["servers"]["base"]["counts"]["new"] == len(server.requests), "every reply was paid for"

    server.requests.clear()
    assert run_in_process(job).details["targets"] == details["targets"] and not server.requests


def test_a_reply_stays_cut_off_if_the_server_rejects_a_higher_limit(server, job):
    def reply(prompt):
        if server.requests[-1]["max_tokens"] > 128:
            return Response("the request is too long", 400)
        return CUT_OFF if prompt == "[0]" else prompt

    server.reply = reply
    assert run_in_process(job).metrics["eval.cut_off"] == 0.2
    assert list_limits(server, "[0]") == [128, 512]


def test_many_replies_that_never_end_stand_under_a_servers_cap_and_count_once(server, job, tmp_path):
    write_jsonl(
        tmp_path / "rows.jsonl", [{"prompt": f"[{number}]", "completion": f"[{number}]"} for number in range(40)]
    )

    def reply(prompt):
        if server.requests[-1]["max_tokens"] > 4096:
            return Response("max_tokens is too large", 400)
        return CUT_OFF if int(prompt[1:-1]) >= 32 else prompt

    server.reply = reply
    for _ in range(2):
        result = run_in_process(job)
        counts = result.details["servers"]["base"]["counts"]
        assert (result.metrics["eval.json_match"], counts["truncated"], counts["failed"]) == (0.8, 8, 0)


def test_a_quota_that_is_spent_while_asking_again_keeps_its_hint(server, job):
    server.reply = lambda prompt: CUT_OFF if server.requests[-1]["max_tokens"] == 128 else Response("", 402)
    with pytest.raises(ConfigError, match="add credit"):
        run_in_process(job)


@pytest.mark.parametrize(("task", "bad"), [("json_match", "Sure!"), ("f1", CUT_OFF)])
def test_too_many_unreadable_replies_end_the_run_and_the_users_limit_stands(server, job, task, bad):
    server.reply = lambda prompt: bad if prompt in ("[0]", "[1]") else prompt
    with pytest.raises(DataError, match=f"2 of 5 rows.*{task}"):
        run_in_process(job.changed({"evaluate.tasks": [task], "targets.0.server.extra_body": {"max_tokens": 9}}))
    assert list_limits(server, "[0]") == [9]


def test_no_model_passes_against_a_server_that_scored_0(job):
    def check(job, name, base):
        gate = f"eval.{name} {'>=' if name == 'json_match' else '<='} base.{name}"
        (verdict,) = evaluate_gates([gate], {f"eval.{name}": base, f"base.{name}": base}, job, None)
        return verdict

    refused = check(job, "json_match", 0.0)
    assert not refused.passed and "big at 127.0.0.1" in refused.describe() and "scored 0" in refused.describe()
    assert check(job, "json_match", 0.1).passed and check(job, "no_json", 0.0).passed
    assert check(job.changed({"targets": [{"label": "base"}]}), "json_match", 0.0).passed, "it is an untuned model"
