"""`lmray report` of one run and of several."""

from __future__ import annotations

import json

import pytest

from lmray.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job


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
    assert text.count("data:image/png;base64,") == 4 and 'src="http' not in text


def test_table_marks_best_and_lists_differences(cli, runs):
    result = cli("report", "速い", "slow")
    lines = {line.split()[0]: line for line in result.out.splitlines() if line}
    assert result.code == 0 and lines["eval.loss"].count("*") == 1
    assert lines["eval.loss"].index("*") < lines["eval.loss"].rindex("nats"), "the first run is the better one"
    assert lines["adapter.r"].split() == ["adapter.r", "4", "2"]
    assert "*" not in lines["train.steps"]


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
    result = cli("report", "nothing")
    assert result.code == 2 and "not a training run" in result.err and "name in the store" in result.err


def test_the_report_of_one_run_is_copied(cli, runs, tmp_path):
    result = cli("report", "slow", "--out", tmp_path / "x.html", "--json")
    assert json.loads(result.out)["report"] == str(tmp_path / "x.html")
    assert (tmp_path / "x.html").read_bytes() == (run_folder(runs[1]) / "report.html").read_bytes()
