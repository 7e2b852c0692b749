"""`lmray demo`: its comparison, and a store that holds an earlier demo."""

from __future__ import annotations

import pytest

from lmray.cli import demo
from lmray.context import Result
from lmray.errors import ConfigError
from lmray.evaluate.completions import CompletionRecord, completions_path, save_completions
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_job, write_jsonl


def test_earlier_demo_run_is_archived(tiny_model, tiny_data, tmp_path, monkeypatch):
    job, calls = tiny_job(tiny_model, tiny_data, tmp_path / "store"), []

    def run(job, *, restart=False):
        calls.append(restart)
        if not restart:
            raise ConfigError("run `tiny`", "already exists with different content")
        return Result("succeeded", str(run_folder(job)))

    monkeypatch.setattr(demo, "run", run)
    with pytest.raises(ConfigError):
        demo._run_job(job)
    assert calls == [False], "without an earlier run, the error is not retried"
    run_folder(job).mkdir(parents=True)
    assert demo._run_job(job).status == "succeeded" and calls[1:] == [False, True]


def test_the_comparison_needs_no_zero_shot_evaluation(tmp_path):
    def make_result(label: str, scores: list[float]) -> Result:
        folder = tmp_path / label
        records = [CompletionRecord(f"q{row}", "", label, {"json_match": score}) for row, score in enumerate(scores)]
        save_completions(records, completions_path(folder, label))
        metrics = {"eval.json_match": sum(scores) / len(scores), "eval.json_name_match": 1.0, "eval.loss": 0.125}
        return Result("succeeded", str(folder), metrics=metrics)

    trained = make_result("tuned", [1, 0, 1, 1])
    three_shot = make_result("three-shot", [1, 0, 0, 1])
    write_jsonl(tmp_path / "tuned" / "events.jsonl", [{"step": 1, "train.loss": 0.75}, {"step": 2, "train.loss": 0.5}])

    scores = demo.format_scores(trained, three_shot)
    assert "+25.0" in scores
    assert "0.750" in scores
    samples = demo.format_sample_completions(tmp_path / "tuned", tmp_path / "three-shot")
    assert samples.split()[:6] == ["prompt", "q2", "before", "three-shot", "after", "tuned"]
