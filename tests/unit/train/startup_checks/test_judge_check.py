"""A remote judge is asked once before the first step."""

from __future__ import annotations

import socket

import pytest
from fastapi.responses import JSONResponse

from lmray.errors import ConfigError, RemoteError
from lmray.evaluate.judge_report import render_judge_section
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.planning.plan import make_plan
from tests.unit.components.tasks.judge_server import judge, running_judge  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.integration


@pytest.fixture
def make(tiny_model, tiny_data, tmp_path, judge):
    def make_job(server=None, **changes):
        evaluate = {"tasks": [judge.settings(server)], "max_new_tokens": 2, "max_examples": 2}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", evaluate=evaluate, train__max_steps=3, **changes)

    return make_job


@pytest.fixture
def closed_url():
    """A port of this test's own, on which nothing listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}/v1"


def fail_with(status: int, message: str):
    return lambda sections: JSONResponse({"error": {"message": message}}, status)


@pytest.mark.parametrize(
    ("status", "message", "hint"),
    [
        (400, "'max_tokens' is too large", "extra_body"),
        (401, "bad key", "api_key_file"),
        (403, "not for this key", "api_key_file"),
        (404, "no model", "url"),
        (429, "insufficient_quota", "credit"),
    ],
)
def test_a_rejection_fails_the_run_before_it_starts(make, judge, tmp_path, status, message, hint):
    judge.reply = fail_with(status, message)
    with pytest.raises(ConfigError, match=message) as caught:
        run_here(make(), tmp_path / "scratch")
    assert judge.url in caught.value.where and hint in str(caught.value.hint)
    assert len(judge.requests) == 1
    assert not (run_folder(make()) / "plan.json").exists()

    judge.reply = lambda sections: "Score: 5"
    corrected = make({"extra_body": {"max_tokens": None}})
    assert run_here(corrected, tmp_path / "scratch").metrics["eval.judge_score"] == 1
    assert "max_tokens" not in judge.requests[1]


def test_a_parameter_that_can_be_adapted_is_named_in_the_report(make, judge, tmp_path):
    reject = fail_with(400, "'max_tokens' is not supported")
    judge.reply = lambda sections: reject(sections) if "max_tokens" in judge.requests[-1] else "Score: 5"
    assert run_here(make(), tmp_path / "scratch").metrics["eval.judge_score"] == 1
    assert "`max_completion_tokens` was sent" in "".join(render_judge_section(run_folder(make())))


def test_a_judge_that_cannot_be_reached_fails_a_new_run(make, tmp_path, closed_url):
    with pytest.raises(RemoteError) as caught:
        run_here(make({"url": closed_url}), tmp_path / "scratch")
    assert closed_url in caught.value.where and "server.url" in str(caught.value.hint)


@pytest.mark.parametrize(
    ("reply", "warning"),
    [
        (fail_with(429, "slow down"), "slow down"),
        (lambda sections: {"message": {"content": ""}, "finish_reason": "length"}, "max_tokens"),
    ],
)
def test_what_may_not_recur_is_only_a_warning(make, judge, tmp_path, caplog, reply, warning):
    judge.reply = reply
    assert run_here(make(), tmp_path / "scratch", stop_at=1).status == "stopped"
    assert [body["max_tokens"] for body in judge.requests].count(256) == 1, "only a cut-off reply is requested again"
    assert warning in caplog.text


def test_only_the_first_attempt_asks_and_sends_no_row(make, judge, tmp_path):
    job = make()
    make_plan(job)
    assert not judge.requests

    for _ in range(2):
        assert run_here(job, tmp_path / "scratch", stop_at=1).status == "stopped"
    assert len(curve(job)) == 2
    (request,) = judge.requests
    assert "say " not in request["messages"][0]["content"]

    run_here(job, tmp_path / "scratch")
    judge.requests.clear()
    assert run_here(make({"timeout_s": 9}), tmp_path / "scratch").status == "already-done"
    assert not judge.requests


def test_a_resumed_run_asks_a_changed_judge_and_outlasts_its_outage(make, judge, tmp_path):
    run_here(make(), tmp_path / "scratch", stop_at=1)

    judge.reply = fail_with(401, "bad key")
    with pytest.raises(ConfigError, match="bad key"):
        run_here(make({"timeout_s": 9}), tmp_path / "scratch", stop_at=1)

    judge.reply = fail_with(502, "bad gateway")
    assert run_here(make({"timeout_s": 9}), tmp_path / "scratch", stop_at=1).status == "stopped"
    assert len(judge.requests) == 3
