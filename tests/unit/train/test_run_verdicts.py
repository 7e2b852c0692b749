"""The verdict on two trainings ranks them only by the same rows, and says when a difference may be chance."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
import yaml

from lmray.context import Result
from lmray.evaluate.error_table import ErrorRow, ErrorTable, save_error_table
from lmray.train.record import RunRecord
from lmray.train.reporting.compare import RunComparison, write_comparison


@pytest.fixture
def make_run(tmp_path):
    def make(folder, scores, *, metric="accuracy", first_row=0, seen=0, num_omitted=0, choices=(), name=None):
        """A finished run whose validation rows have `scores`."""
        rows = [
            ErrorRow("rows.csv", number, f"text {number}", "label", scores={metric: score})
            for number, score in enumerate(scores, start=first_row)
        ]
        (tmp_path / folder).mkdir()
        table = ErrorTable(metric, "min" if metric == "loss" else "max", rows, num_omitted)
        sheets = {"tuned": save_error_table(table, tmp_path / folder, "tuned")}
        origin = {"score_digests": {f"eval.{metric}": f"{first_row}+{len(rows)}"}}
        metrics = {f"eval.{metric}": sum(scores) / len(scores), "run.seconds": float(len(folder))}
        result = Result("succeeded", folder, metrics=metrics, details={"error_sheets": sheets, "origin": origin})
        data = SimpleNamespace(digest="data", seen={"seen": seen})
        plan = SimpleNamespace(name=name or folder, model=SimpleNamespace(digest="m"), data=data, steps=9, fields={})
        job = {"kind": "train", "data": {"train": [{"source": "rows.csv", "mapping": {"choices": list(choices)}}]}}
        return RunRecord(tmp_path / folder, plan, yaml.safe_dump(job), [], [], result, {}, {}, None)

    return make


def judge(*runs):
    (verdict,) = RunComparison(runs).describe_verdicts()
    return verdict


def test_only_a_clear_change_is_ranked(make_run):
    old = make_run("old", [0.0] * 20 + [1.0] * 20)
    clear = make_run("clear", [1.0] * 40)
    assert judge(old, clear).startswith("clear is better than old: accuracy +0.5 on 40")
    assert judge(clear, old).startswith("old is worse than clear")
    assert "chance" in judge(old, make_run("mixed", [1.0] * 10 + [0.0] * 18 + [1.0] * 12))
    assert "the same accuracy" in judge(old, make_run("same", [0.0] * 20 + [1.0] * 20))


def test_a_lower_loss_is_better_unless_the_rows_are_few(make_run):
    old = make_run("old", [2.0 + index / 10 for index in range(8)], metric="loss")
    assert judge(old, make_run("new", [1.0] * 8, metric="loss")).startswith("new is better")
    assert judge(old, make_run("bad", [3.0] * 8, metric="loss")).startswith("bad is worse")
    assert "chance" in judge(old, make_run("few", [1.0] * 3, metric="loss"))


def test_a_higher_score_on_other_rows_wins_nothing(make_run):
    old = make_run("old", [0.0] * 20 + [1.0] * 20)
    assert "cannot be ranked" in judge(old, make_run("other", [1.0] * 40, first_row=100))

    easier = make_run("easier", [1.0] * 60, first_row=20)
    assert "the same accuracy as old on each of 20" in judge(old, easier)
    assert "*" not in str(RunComparison([old, easier]).rows(["eval.accuracy", "run.seconds"]))


def test_an_unfair_comparison_is_not_ranked(make_run):
    old = make_run("old", [0.0] * 40)
    assert "cannot be ranked: leaky was trained on 30" in judge(old, make_run("leaky", [1.0] * 40, seen=30))
    assert "cannot be ranked" in judge(old, replace(make_run("stopped", [1.0] * 40), result=None))

    verdict = judge(old, make_run("worst", [1.0] * 40, num_omitted=1000))
    assert "better" not in verdict and "chance" in verdict
    verdict = judge(make_run("one", [0.0] * 40, seen=1), make_run("two", [1.0] * 40, seen=1))
    assert verdict.startswith("two is better") and "too good" in verdict


def test_an_inserted_label_is_one_change(make_run, tmp_path):
    labels = [f"label {index}" for index in range(8)]
    old = make_run("faq.1", [1.0], choices=labels, name="faq")
    new = make_run("faq", [1.0], choices=["<b>", *labels[:-1]], name="faq")
    comparison = RunComparison([old, new])

    assert comparison.labels == ["faq.1", "faq"]
    assert comparison.difference_rows() == [("data.train.0.mapping.choices", "8 values", "adds <b>; lacks label 7")]
    assert len(comparison.to_json()["differences"]) == 8
    assert RunComparison([old, make_run("turned", [1.0], choices=labels[::-1])]).difference_rows()[0][2].count("order")

    write_comparison(comparison, tmp_path / "runs.html")
    assert "adds &lt;b&gt;" in (tmp_path / "runs.html").read_text()
