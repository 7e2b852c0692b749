"""A chat server as a target, as a teacher, and as the baseline of a gate."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from fastapi import Response

import lmray
from lmray.api.runner.checks import check_evaluate, check_pipeline, check_synthesize
from lmray.cli.remote import Paths, Transfer, _place_files
from lmray.config import Document, decode, dump
from lmray.config.paths import list_paths
from lmray.context import LocalContext
from lmray.errors import ConfigError, DataError, RemoteError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.job import PipelineJob, SynthesizeJob
from lmray.job.local_files import list_secret_files
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from tests.architecture.source import ROOT
from tests.support.in_process import run_in_process
from tests.unit.evaluate.hosted.provider_replies import select

pytestmark = pytest.mark.integration
ROWS = [{"text": f"ticket {number}", "label": "login" if number % 2 else "billing"} for number in range(10)]
REFUSAL = {"message": {"refusal": "I cannot discuss billing."}}


def cut_off(text):
    return {"message": {"content": text}, "finish_reason": "length"}


def script(server, special=()):
    """Makes the server name the right label, except for the tickets whose numbers are keys of `special`."""

    def reply(text):
        number = int(text.rpartition("ticket ")[2][0])
        return dict(special).get(number, f"**{ROWS[number]['label'].title()}**.")

    server.reply = reply
    server.requests.clear()


@pytest.fixture
def evaluation(server, tiny_model, tmp_path):
    write_jsonl(tmp_path / "rows.jsonl", ROWS)
    target = f"server:model=org/big:8b:url={server.url}:api_key_file={tmp_path / 'key'}"

    def make(*others, tasks="decision", mapping="{name: decision, instructions: Which, choices: [billing, login]}"):
        data = [str(tmp_path / "rows.jsonl")]
        return make_job(EvaluateCommand([target, *others], tasks, data, str(tiny_model), mapping, max_new_tokens=4))

    return make


@pytest.fixture
def synthesis(server, tmp_path):
    write_jsonl(tmp_path / "prompts.jsonl", [{"prompt": row["text"]} for row in ROWS])
    recipe = {
        "name": "label",
        "unlabeled": [{"source": str(tmp_path / "prompts.jsonl")}],
        "labels": ["billing", "login"],
    }
    tree = {"name": "labels", "model": {"source": "big"}, "server": server.section, "recipe": recipe}
    return decode(SynthesizeJob, Document("job", tree))


def read_kept(result):
    return [json.loads(line) for line in Path(result.details["data"]).read_text().splitlines()]


def assert_key_is_in_no_file(server):
    files = [path for path in open_store().root.rglob("*") if path.is_file()]
    assert files and not [path for path in files if server.key.encode() in path.read_bytes()]


def test_decision_model_is_compared_with_a_server_that_gives_only_text(server, evaluation):
    job = evaluation("base")
    script(server, {0: REFUSAL, 1: f"Your key is {server.key}"})
    lines = check_evaluate(job, cluster=False, examples=0).lines
    assert f"10 requests go to {server.url.removeprefix('http://')}" in str(lines) and not server.requests

    details = run_in_process(job).details
    assert details["targets"]["org-big-8b"] == pytest.approx(
        {"eval.accuracy": 0.8, "eval.macro_f1": 8 / 9, "eval.cut_off": 0, "eval.no_label": 0.2}
    )
    delta = details["deltas"]["org-big-8b"]["eval.accuracy"]
    assert delta["delta"] == pytest.approx(0.8 - details["targets"]["base"]["eval.accuracy"])
    assert delta["low"] < delta["delta"] < delta["high"] and "eval.log_loss" in details["targets"]["base"]
    assert server.requests[0]["model"] == "org/big:8b"
    assert "- billing\n- login\n\nWhich" in server.requests[0]["messages"][0]["content"]
    page = (run_folder(job) / "comparison.html").read_text()
    assert "100 prompt and 30 completion tokens; 1 refused, 0 failed, 0 cut off, 1 empty" in page
    assert_key_is_in_no_file(server)


@pytest.mark.parametrize(
    ("special", "error", "found"),
    [
        ({3: Response("oops", 500)}, RemoteError, r"1 of 10 rows got no reply.*rows.jsonl:4"),
        (dict.fromkeys((3, 4, 5), Response("too long", 400)), DataError, "3 of 10 rows were rejected.*too long"),
        ({1: Response("", 403), 2: "", 3: REFUSAL}, DataError, "3 of 10"),
        ({1: cut_off("<think>login"), 2: cut_off("It could be billing, but"), 3: ""}, DataError, "3 of 10"),
        ({1: REFUSAL, 2: "", 3: "Hello!"}, DataError, "3 of 10"),
    ],
)
def test_weakened_server_gets_no_score(server, evaluation, special, error, found):
    script(server, special)
    with pytest.raises(error, match=found):
        run_in_process(evaluation())
    assert not (run_folder(evaluation()) / "result.json").exists()


def test_a_rejected_row_is_a_wrong_answer_that_is_named_and_asked_again(server, evaluation, caplog):
    script(server, {3: Response("login", 403)})
    result = run_in_process(evaluation())
    counts = result.details["servers"]["org-big-8b"]["counts"]
    assert result.metrics["eval.accuracy"] == 0.9 and (counts["failed"], counts["without_answer"]) == (1, 0)
    assert "1 of 10 rows were rejected" in caplog.text and "rows.jsonl:4" in caplog.text

    script(server)
    assert run_in_process(evaluation()).metrics["eval.accuracy"] == 1.0 and len(server.requests) == 1


def test_text_is_scored_and_judged_against_a_server_with_its_own_system_message(server, evaluation):
    judge = {"name": "judge", "model": "wise", "server": server.section, "against": "base"}
    job = evaluation(tasks="exact_match", mapping="prompt=text,completion=label")
    hosted = dump(job.targets[0]) | {"label": "base", "system": "Route it."}
    job = job.changed({"targets": [hosted, {"label": "small"}], "evaluate.tasks": ["exact_match", judge]})
    server.reply = lambda text: "login" if text.startswith("ticket") else "Verdict: tie"

    details = run_in_process(job).details
    assert details["targets"]["base"]["eval.exact_match"] == details["targets"]["small"]["eval.judge_win_rate"] == 0.5
    assert server.requests[0]["messages"][0] == {"role": "system", "content": "Route it."}
    assert details["servers"]["base"]["counts"]["new"] == 10


def test_what_a_server_cannot_do_is_refused(evaluation, synthesis):
    with pytest.raises(ConfigError, match="remove `loss`"):
        evaluation(tasks="decision,loss")
    with pytest.raises(ConfigError, match="has no `url`"):
        evaluation("server:model=big")
    for key, value in (("targets.0.adapter", "faq"), ("targets.1.system", "Hi")):
        with pytest.raises(ConfigError, match=key.rpartition(".")[2]):
            evaluation("base").changed({key: value})
    unusable = {"adapter": "faq", "engine": "native", "sampling.top_k": 5, "recipe.min_confidence": 0.5}
    for key, value in unusable.items():
        with pytest.raises(ConfigError, match=key):
            synthesis.changed({key: value})


def test_teacher_labels_prompts_and_a_new_run_pays_only_for_new_ones(server, synthesis, tmp_path):
    job = synthesis.changed({"sampling.n": 2})
    script(server, {0: REFUSAL, 1: "Hello!", 2: Response(f"too long for {server.key}", 400)})
    assert "20 requests go to" in str(check_synthesize(job, cluster=False, examples=0).lines) and not server.requests

    result = run_in_process(job)
    assert result.details["dropped"] == {"refused": 1, "no label": 1, "teacher error": 1}
    kept = [[turn["content"] for turn in row["messages"]] for row in read_kept(result)]
    assert kept == [[row["text"], row["label"]] for row in ROWS[3:]]
    assert "180 prompt and 54 completion tokens; 2 refused, 2 failed" in (run_folder(job) / "report.html").read_text()
    assert_key_is_in_no_file(server)

    script(server)
    write_jsonl(tmp_path / "prompts.jsonl", [{"prompt": "new ticket 5"}, *({"prompt": row["text"]} for row in ROWS)])
    assert run_in_process(job, restart=True).metrics["synthesize.rows"] == 9
    assert len(server.requests) == 4


def test_no_unfinished_reply_of_a_teacher_becomes_a_row(server, synthesis, tmp_path):
    replies = {
        f"ticket {number}": one for number, one in enumerate(select("answer", "unknown", "refusal", "truncated"))
    }
    replies["ticket of an outage"] = select("retry")[-1]
    write_jsonl(tmp_path / "prompts.jsonl", [{"prompt": prompt} for prompt in replies])
    server.reply = lambda text: replies[text].respond()

    result = run_in_process(synthesis.changed({"recipe.labels": [], "sampling.max_tokens": 8}))
    kept = [row["messages"][0]["content"] for row in read_kept(result)]
    assert kept == [prompt for prompt, reply in replies.items() if reply.meaning == "answer"]
    dropped = {"refused": len(select("refusal", "unknown")), "truncated": len(select("truncated")), "teacher error": 1}
    assert result.details["dropped"] == dropped


def test_reports_name_an_adapted_parameter_and_no_file_holds_a_header(server, evaluation, synthesis, tmp_path):
    (tmp_path / "headers").write_text("X-Gateway-Token: gw-0123456789abcdef\n")
    script(server, {0: "billing, says gw-0123456789abcdef"})
    answer = server.reply
    rejection = select("temperature")[0]
    server.reply = lambda text: rejection.respond() if "temperature" in server.requests[-1] else answer(text)

    target = evaluation().changed({"targets.0.server.headers_file": str(tmp_path / "headers")})
    teacher = synthesis.changed({"server.headers_file": str(tmp_path / "headers")})
    for job, page in ((target, "comparison.html"), (teacher, "report.html")):
        run_in_process(job)
        assert "rejected `temperature`" in (run_folder(job) / page).read_text()
        assert tmp_path / "headers" in list_secret_files(job)
    assert {headers["x-gateway-token"] for headers in server.headers} == {"gw-0123456789abcdef"}
    assert not [path for path in open_store().root.rglob("*") if path.is_file() and b"gw-0123" in path.read_bytes()]

    (tmp_path / "headers").unlink()
    for check, job in ((check_evaluate, target), (check_synthesize, teacher)):
        with pytest.raises(ConfigError, match="headers_file"):
            check(job, cluster=False, examples=0)


def test_outage_of_the_teacher_costs_no_rows(server, synthesis):
    script(server, dict.fromkeys((8, 9), Response("", 503)))
    with pytest.raises(RemoteError, match="2 of 10"):
        run_in_process(synthesis)
    script(server)
    assert run_in_process(synthesis).metrics["synthesize.rows"] == 10 and len(server.requests) == 2


def test_teacher_calls_tools_and_writes_pairs(server, synthesis, tmp_path):
    tools = [{"type": "function", "function": {"name": "look", "parameters": {}}}]
    rows = [{"messages": [{"role": "user", "content": name}], "tools": tools} for name in ("look", "unknown")]
    write_jsonl(tmp_path / "prompts.jsonl", rows)
    server.reply = lambda name: {"message": {"tool_calls": [{"function": {"name": name, "arguments": '{"at": 1}'}}]}}
    (row,) = read_kept(run_in_process(synthesis.changed({"recipe.labels": []})))
    assert row["messages"][1]["tool_calls"][0]["function"] == {"name": "look", "arguments": {"at": 1}}

    (tmp_path / "hours.md").write_text("The shop opens at nine on every day of the week, and closes at five. " * 3)
    recipe = {"name": "document_qa", "documents": [{"source": str(tmp_path / "hours.md")}], "structured_output": True}
    server.reply = lambda text: '{"question": "When does it open?", "answer": "At nine."}'
    (row,) = read_kept(run_in_process(synthesis.changed({"name": "pairs", "recipe": recipe})))
    assert row["messages"][1]["content"] == "At nine." and "response_format" in server.requests[-1]


def test_no_is_the_label_false_whatever_follows(server, evaluation, synthesis, tmp_path):
    write_jsonl(tmp_path / "rows.jsonl", [{"text": "ticket 0", "label": False}, {"text": "ticket 1", "label": True}])
    server.reply = lambda text: "No. That is not true." if "ticket 0" in text else "**Yes**"
    assert run_in_process(evaluation(mapping="decision")).metrics["eval.accuracy"] == 1.0

    kept = read_kept(run_in_process(synthesis.changed({"recipe.labels": [True, False]})))
    assert [row["messages"][1]["content"] for row in kept[:2]] == ["false", "true"]


def test_name_on_a_server_is_no_path(evaluation, synthesis, tmp_path):
    (tmp_path / "big").mkdir()
    (tmp_path / "job.yaml").write_text(json.dumps(dump(synthesis)))
    assert lmray.load(tmp_path / "job.yaml").model.source == "big"
    assert "targets.0.model" not in [key for key, _, _ in list_paths(evaluation())]


def test_system_message_on_the_command_line_arrives_whole(server, evaluation):
    system = "Rule #1: be brief." * 20
    target = f"server:system={system}:model=big:url={server.url}"
    assert evaluation(target).targets[1].system == system
    assert _place_files({"targets": [target]}, Paths(models=("targets",)), Transfer()) == {"targets": [target]}


def test_check_counts_the_requests_of_a_step_that_is_repeated(server, synthesis, tmp_path):
    script(server)
    run_in_process(synthesis.changed({"name": "all.label"}))
    write_jsonl(tmp_path / "prompts.jsonl", [{"prompt": f"ticket {number}"} for number in range(13)])
    step = {name: dump(synthesis)[name] for name in ("kind", "model", "server", "recipe")}
    job = decode(PipelineJob, Document("job", {"name": "all", "steps": {"label": {"job": step}}}))
    lines = str(check_pipeline(job, cluster=False, examples=0).lines)
    assert "repeated" in lines and ": 3 requests go to" in lines


@pytest.mark.slow
def test_example_pipeline_promotes_only_against_a_server_that_answered_every_row(server, tiny_model, tmp_path):
    changes = {"steps.label.job.server": server.section, "steps.evaluate.job.targets.0.server": server.section}
    for step in ("train", "evaluate"):
        changes |= {f"steps.{step}.job.model.source": str(tiny_model), f"steps.{step}.job.data.max_length": 512}
    job = lmray.load(ROOT / "configs/pipeline/hosted.yaml").changed(changes)
    lines = str(check_pipeline(job, cluster=False, examples=0).lines)
    assert "40 requests go to" in lines and "up to 16 requests go to" in lines

    def run(job):
        return pipeline(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"), StepExecutor(run_in_process))

    server.reply = lambda text: Response("", 500) if "birthday" in text else "change_pin"
    weakened = run(job)
    assert weakened.status == "failed" and "1 of 16 rows got no reply" in str(weakened.details)

    server.reply = lambda text: "change_pin"
    server.requests.clear()
    strict = run(job.changed({"steps.evaluate.gate": ["eval.accuracy >= base.accuracy + 0.5"]}))
    assert strict.status == "failed" and "0.75 by teacher at 127.0.0.1" in str(strict.details)
    assert "production" not in Artifacts(open_store()).stages("tickets")

    assert run(job).status == "succeeded" and "production" in Artifacts(open_store()).stages("tickets")
    assert len(server.requests) == 1
    assert_key_is_in_no_file(server)
