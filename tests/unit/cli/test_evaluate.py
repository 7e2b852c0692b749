"""The output of `lmray evaluate`; the programs behind it have their own tests."""

from __future__ import annotations

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

import lmray.api.runner.run
from lmray.context import LocalContext
from lmray.evaluate.program import evaluate
from lmray.evaluate.review import KEY
from lmray.on_ray.programs import evaluate as on_ray
from lmray.store.runs.layout import list_foreign_files
from lmray.store.runs.storage import open_run_storage, pull_run_folder
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.tiny import tiny_adapter_folder


@pytest.fixture
def local_jobs(monkeypatch, tmp_path):
    """Runs jobs in this process, and returns the list of them."""
    jobs = []

    def run(job, **options):
        jobs.append(job)
        return evaluate(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"))

    monkeypatch.setattr(lmray.api.runner.run, "run", run)
    return jobs


@pytest.fixture
def compared(cli, local_jobs, tiny_model, tiny_data, tmp_path):
    """Runs the command that compares `base` with an adapter."""
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "tuned", seed=3)
    arguments = [
        "evaluate",
        "base",
        adapter,
        "--tasks",
        "loss,f1",
        "--data",
        tiny_data,
        "--split",
        "0.25",
        "--by",
        "topic",
    ]
    arguments += ["--max-examples", "4", "--max-new-tokens", "4", "--name", "比較"]
    return lambda *more: cli(*arguments, *more)


def test_targets_are_compared_with_confidence_intervals(compared, local_jobs):
    output = compared()
    assert output.code == 0, output.err
    head = next(line for line in output.out.splitlines() if "difference, 95 %" in line)
    assert head.split()[:2] == ["base", "tuned"]
    (row,) = [line for line in output.out.splitlines() if line.startswith("eval.loss ")]
    assert "[" in row and "]" in row
    assert "comparison.html" in output.err
    assert local_jobs[0].data.eval.by == "topic" and local_jobs[0].evaluate.max_new_tokens == 4


def test_as_json(compared):
    output = compared("--json")
    value = json.loads(output.out)
    assert value["status"] == "succeeded" and set(value["details"]["deltas"]["tuned"]) >= {"eval.loss", "eval.f1"}


def write_votes_for_tuned(key, path):
    """Writes a votes file that prefers every completion of the tuned model."""
    listed = [
        {"question": number, "choice": "left" if label == "tuned" else "right"}
        for number, label in enumerate(key["left"], start=1)
    ]
    path.write_text(json.dumps({"sheet": key["sheet"], "votes": listed}), encoding="utf-8")
    return path


def test_run_in_bucket_is_reviewed_from_other_machines(compared, local_jobs, cli, bucket, tmp_path, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", bucket)
    compared()
    open_run_storage(local_jobs[0]).push()
    assert cli("evaluate", "--review", "比較", "--out", tmp_path / "sheet.html").code == 0
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "second"))
    key = json.loads((pull_run_folder(local_jobs[0]) / KEY).read_text(encoding="utf-8"))
    output = cli("evaluate", "--votes", write_votes_for_tuned(key, tmp_path / "votes.json"), "比較")
    assert output.code == 0, output.err
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "third"))
    result = json.loads((pull_run_folder(local_jobs[0]) / "result.json").read_text(encoding="utf-8"))
    assert result["metrics"]["eval.human_win_rate"] == 1.0


@pytest.mark.parametrize("place", ["folder", "bucket"])
def test_a_second_evaluation_keeps_the_review(compared, local_jobs, cli, tmp_path, monkeypatch, request, place):
    if place == "bucket":
        monkeypatch.setenv("LMRAY_STORE", request.getfixturevalue("bucket"))
    compared()
    storage = open_run_storage(local_jobs[0])
    storage.push()
    assert cli("evaluate", "--review", "比較").code == 0
    votes = write_votes_for_tuned(json.loads((storage.folder / KEY).read_bytes()), tmp_path / "votes.json")
    assert cli("evaluate", "--votes", votes, "比較").code == 0

    for _ in range(2):
        compared("--max-examples", "2")
        storage.push()

    store = open_store()
    assert store.folders("runs") == ["比較", "比較.1", "比較.2"]
    assert b"human_win_rate" in store.get("runs/比較.1/result.json")
    assert list_foreign_files([key.split("/", 2)[2] for key in store.list("runs/比較.1")]) == []

    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "another machine"))
    counted = json.loads(cli("evaluate", "--votes", votes, "比較", "--json").out)
    assert (counted["run"], counted["human_review"]["wins"]) == ("比較.1", 4)
    assert b"human_win_rate" not in store.get("runs/比較/result.json")


def test_progress_goes_to_stderr(cli, monkeypatch, tiny_model, tiny_data):
    """Ray is replaced by a direct call."""
    monkeypatch.setenv("RAY_ADDRESS", "local")
    done = {"wait": lambda refs, timeout: (refs, []), "get": lambda result: result}
    monkeypatch.setattr(on_ray, "ray", SimpleNamespace(remote=lambda **_: _called_at_once, **done))
    monkeypatch.setattr(on_ray, "connect_ray", nullcontext)
    monkeypatch.setattr(on_ray, "post_task_gpus", nullcontext)  # an earlier test may have left a driver connected
    monkeypatch.setattr("lmray.on_ray.workers.workdir.hide_unassigned_gpus", lambda: None)  # it would start a real Ray
    monkeypatch.setattr(on_ray, "reserve_workers", lambda job, *_, **__: nullcontext(job))
    arguments = ["base", "--model", tiny_model, "--tasks", "f1", "--data", tiny_data, "--max-new-tokens", "2"]
    output = cli("evaluate", *arguments, "--max-examples", "3")
    assert output.code == 0, output.err
    assert "base: completions 3/3  " in output.err and "completions" not in output.out


def _called_at_once(function):
    return SimpleNamespace(remote=function)


def test_review_sheet_and_votes(compared, cli, tmp_path):
    compared()
    made = cli("evaluate", "--review", "比較", "--out", tmp_path / "sheet.html", "--seed", "4", "--json")
    assert made.code == 0, made.err
    assert json.loads(made.out)["questions"] == 4 and (tmp_path / "sheet.html").is_file()
    (path,) = (tmp_path / "store").rglob("review-key.json")
    key = json.loads(path.read_text(encoding="utf-8"))
    votes = write_votes_for_tuned(key, tmp_path / "votes.json")
    counted = cli("evaluate", "--votes", votes, "比較", "--json")
    assert json.loads(counted.out)["human_review"]["win_rate"] == 1.0
    assert "wins: 4" in cli("evaluate", "--votes", votes, "比較").out


def test_unknown_run_is_rejected(compared, cli, tmp_path):
    compared()
    output = cli("evaluate", "--review", "比較2")
    assert output.code == 2 and "neither a folder nor a run" in output.err and "did you mean `比較`" in output.err
    output = cli("evaluate", "--votes", tmp_path / "votes.json")
    assert output.code == 2 and "--votes: 0 runs given" in output.err


def test_interrupted_evaluation_exits_130(cli, monkeypatch, tiny_data):
    def interrupted(job, **options):
        raise KeyboardInterrupt

    monkeypatch.setattr(lmray.api.runner.run, "run", interrupted)
    output = cli("evaluate", "base", "--model", "smollm2-135m", "--tasks", "loss", "--data", tiny_data)
    assert output.code == 130 and "comparison" not in output.err
