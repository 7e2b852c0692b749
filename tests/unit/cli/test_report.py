"""`lmray report` of one run and of several."""

from __future__ import annotations

import json

import pytest

from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import run_here, tiny_job
from tests.unit.teams.console.test_view_costs import buckets, fill_store  # noqa: F401


@pytest.fixture
def runs(tiny_model, tiny_data, tmp_path):
    """Two finished runs in the default store that differ in two keys."""
    evaluate = {"tasks": ["json_match", "loss"], "max_new_tokens": 3, "max_examples": 2, "base": False}
    jobs = []
    for name, changes in (("速い", {}), ("slow", {"train__learning_rate": 0.001, "adapter__r": 2})):
        job = tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, evaluate=evaluate, **changes)
        run_here(job, tmp_path / "scratch")
        jobs.append(job)
    return jobs


@pytest.mark.draws
def test_two_runs_are_compared(cli, runs, tmp_path):
    page = tmp_path / "比較.html"
    result = cli("report", "速い", str(run_folder(runs[1])), "--out", page, "--json")
    assert result.code == 0, result.err
    value = json.loads(result.out)
    assert [run["label"] for run in value["runs"]] == ["速い", "slow"]
    assert value["differences"] == {"adapter.r": [4, 2], "train.learning_rate": [0.01, 0.001]}
    losses = [run["metrics"]["eval.loss"] for run in value["runs"]]
    assert losses[0] < losses[1] and value["best"]["eval.loss"] == ["速い"]
    assert "train.steps" not in value["best"] and "model.parameters" not in value["best"]
    text = page.read_text(encoding="utf-8")
    assert value["report"] == str(page) and "速い" in text and "adapter.r" in text and "expected" in text
    assert text.index("shared validation rows") < text.index("<table>")
    assert text.count("data:image/png;base64,") == 4 and 'src="http' not in text


def test_table_marks_best_and_lists_differences(cli, runs):
    result = cli("report", "速い", "slow")
    lines = {line.split()[0]: line for line in result.out.splitlines() if line}
    assert result.code == 0 and lines["eval.loss"].count("*") == 1
    assert lines["eval.loss"].index("*") < lines["eval.loss"].rindex("nats"), "the first run is the better one"
    assert lines["adapter.r"].split() == ["adapter.r", "4", "2"]
    assert "*" not in lines["train.steps"] + lines["train.loss"] + lines["run.seconds"]
    assert "slow" in result.out.splitlines()[0] and "shared validation rows" in result.out.splitlines()[0]
    assert result.out.index("eval.json_match") < result.out.index("adapter.r") < result.out.index("train.loss")


def test_single_run_report_is_rewritten(cli, runs):
    page = run_folder(runs[0]) / "report.html"
    page.unlink()
    result = cli("report", "速い")
    assert result.code == 0 and page.is_file() and str(page) in result.err
    assert "eval.loss" in result.out and "differences" not in result.out


def test_stopped_run_is_compared_with_finished_run(cli, runs, tmp_path):
    halved = runs[0].changed({"name": "halved", "train.max_steps": 20})
    run_here(halved, tmp_path / "scratch", stop_at=2)
    result = cli("report", "halved", "slow", "--json")
    value = json.loads(result.out)
    assert [run["status"] for run in value["runs"]] == ["not finished, step 2 of 20", "succeeded"]
    assert value["report"] is None and value["differences"]["train.max_steps"] == [20, 6]
    assert "eval.loss" not in value["best"], "one value has nothing to be better than"


def test_runs_with_same_name_are_labeled_by_folder(cli, runs, tmp_path):
    other = runs[0].changed({"storage": str(tmp_path / "other")})
    run_here(other, tmp_path / "scratch", stop_at=1)
    value = json.loads(cli("report", "速い", run_folder(other), "--json").out)
    assert [run["label"] for run in value["runs"]] == [str(run_folder(runs[0])), str(run_folder(other))]
    assert value["differences"] == {}


def test_invalid_input_is_reported(cli, runs):
    result = cli("report", "slwo")
    assert result.code == 2 and "slow" in result.err and open_store().location in result.err
    result = cli("report", "./nothing")
    assert result.code == 2 and "not a training run" in result.err and "name in the store" in result.err
    assert cli("report", "slow", "--out", ".").code == 2


def test_the_report_of_one_run_is_copied(cli, runs, tmp_path):
    result = cli("report", "slow", "--out", tmp_path / "x.html", "--json")
    assert json.loads(result.out)["report"] == str(tmp_path / "x.html")
    assert (tmp_path / "x.html").read_bytes() == (run_folder(runs[1]) / "report.html").read_bytes()


@pytest.mark.parametrize("kind", ["evaluate", "federate", "generate", "pipeline", "sweep", "synthesize"])
def test_every_kind_of_run_has_a_report(cli, tmp_path, kind):
    store = open_store()
    out = tmp_path / "page.html"
    store.put("runs/x/job.yaml", f"kind: {kind}\nname: <b>\nurl: https://me:hunter2@host/rows\n".encode())
    store.put("runs/x/events.jsonl", b'{"step": 1, "run.seconds": 4321}\n')

    assert cli("report", "x", "--out", out).code == 0
    assert "4321" in out.read_text() and "&lt;b&gt;" in out.read_text() and "hunter2" not in out.read_text()

    store.put("runs/x/comparison.html" if kind == "evaluate" else "runs/x/report.html", b"its own")
    cli("report", "x", "--out", out)
    assert (out.read_text() == "its own") == (kind == "pipeline"), "the page of an earlier attempt is out of date"

    store.put("runs/x/result.json", b'{"status": "succeeded"}')
    [run] = json.loads(cli("report", store.root / "runs" / "x", "--out", out, "--json").out)["runs"]
    assert (run["kind"], run["status"], out.read_text()) == (kind, "succeeded", "its own")
    assert cli("report", "x", "x").code == 2


def test_a_failed_pipeline_shows_its_steps_and_its_reason(cli):
    store = open_store()
    details = {"steps": {"promote": {"state": "waiting", "seconds": 0, "metrics": {}}}, "failed": ["eval.loss > 2"]}
    store.put("runs/x/job.yaml", b"kind: pipeline")
    store.put("runs/x/result.json", json.dumps({"status": "failed", "details": details}).encode())

    shown = cli("report", "x")
    assert "eval.loss > 2" in shown.out and "waiting" in shown.out
    assert json.loads(cli("report", "x", "--json").out)["runs"][0]["details"] == details

    store.put("runs/x/result.json", b'{"status": "fai')
    damaged = cli("report", "x")
    assert damaged.code == 2 and "result.json" in damaged.err


@pytest.mark.usefixtures("buckets")
def test_a_running_sweep_in_a_bucket_shows_its_trials(cli, tmp_path):
    shown = cli("report", "search", "--store", fill_store(0).location, "--out", tmp_path / "page.html")
    assert ["001", "unfinished"] in [line.split()[:2] for line in shown.out.splitlines()], shown.err
    assert "unfinished" in (tmp_path / "page.html").read_text()
