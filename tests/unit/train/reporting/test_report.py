"""The training report: one self-contained file, for a run in any state."""

from __future__ import annotations

import json
import re
from html.parser import HTMLParser
from itertools import pairwise

import numpy as np
import pytest

from lmray.data.caching.row_locations import NO_ROW
from lmray.errors import ArtifactError, DivergenceError
from lmray.store.metrics.names import get_metric
from lmray.store.metrics.plots import cumulative_tokens, extract_series, plot_metric
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train import trainer as loops
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.statistics import compute_statistics, format_ranges, make_histogram
from lmray.train.record import read_record
from lmray.train.reporting.report import _describe_rows, render_base_vs_tuned, write_report

pytestmark = pytest.mark.draws

VOID = {"meta", "img", "br"}


class Balanced(HTMLParser):
    """Fails on unbalanced tags; collects headings and URLs."""

    def __init__(self):
        super().__init__()
        self.open: list[str] = []
        self.addresses: list[str] = []
        self.headings: list[str] = []

    def handle_starttag(self, tag, attrs):
        self.addresses += [value or "" for name, value in attrs if name in ("src", "href")]
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open and self.open.pop() == tag, tag

    def handle_data(self, data):
        if self.open and self.open[-1] in ("h1", "h2"):
            self.headings.append(data)


def parsed(path) -> tuple[str, Balanced]:
    text = path.read_text(encoding="utf-8")
    page = Balanced()
    page.feed(text)
    assert page.open == []
    return text, page


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


def test_report_has_all_sections_and_no_external_resources(job, tmp_path):
    changes = {"evaluate": {"tasks": ["json_match", "loss"], "max_new_tokens": 4}, "train__eval_steps": 3}
    config = job(name="実験", **changes)
    result = run_here(config, tmp_path / "scratch")
    folder = run_folder(config)
    text, page = parsed(folder / "report.html")
    sections = ["Baselines", "Before and after", "Worst validation rows", "How to call it", "Training curves"]
    sections += ["Time and memory", "Data", "Metrics", "Plan", "Job"]
    assert page.headings == ["実験", *sections]
    assert page.addresses and all(address.startswith("data:image/png;base64,") for address in page.addresses)
    assert len(page.addresses) == 1 + 4 + 1, "loss; rate, norm, speed, memory; lengths"
    opening = text.partition("<h2>")[0]
    assert "json match, base" in opening and "json match, tuned" in opening and "tokens/s" not in opening
    assert 'name="viewport"' in text and "青" in text
    assert all(name in text for name in result.metrics)
    assert {"run.prepare_seconds", "run.train_seconds", "run.evaluate_seconds"} <= result.metrics.keys()
    deltas = result.details["deltas"]["tuned"]
    assert deltas.keys() == {"eval.loss", "eval.perplexity", "eval.json_match"}
    assert deltas["eval.loss"]["num_examples"] == 8 and "95 %" in text
    assert deltas["eval.loss"]["delta"] == pytest.approx(result.metrics["eval.loss"] - result.metrics["base.loss"])
    (peak,) = result.details["peak_memory_bytes_by_worker"]
    assert peak == result.metrics["train.peak_memory_bytes"] > 100 * 2**20
    before = (folder / "report.html").read_bytes()
    write_report(folder)
    assert (folder / "report.html").read_bytes() == before, "the report can be regenerated from the folder"


def test_unfinished_run_has_a_report(job, tmp_path):
    config = job(name="halved")
    run_here(config, tmp_path / "scratch", stop_at=3)
    text, page = parsed(write_report(run_folder(config)))
    assert "not finished, step 3 of 6" in text and "Training curves" in page.headings

    events = [{"step": 1, "eval.accuracy": 0.25}, {"step": 2, "eval.accuracy": 0.75}, {"step": 3}]
    write_jsonl(run_folder(config) / "events.jsonl", events)
    text, _ = parsed(write_report(run_folder(config)))
    assert "<b>0.75</b><small>accuracy, at step 2" in text and 'alt="validation accuracy"' in text

    (run_folder(config) / "events.jsonl").unlink()
    assert "not finished, step 0 of 6" in parsed(write_report(run_folder(config)))[0]


def test_diverged_run_reports_the_reason(job, tmp_path, monkeypatch):
    monkeypatch.setattr(loops, "held_out_loss", lambda *a, **k: float("nan"))
    config = job(train__eval_steps=2)
    with pytest.raises(DivergenceError):
        run_here(config, tmp_path / "scratch")
    text, _ = parsed(run_folder(config) / "report.html")
    rows = json.loads((run_folder(config) / "diverged.json").read_text(encoding="utf-8"))["rows"]
    assert re.search(r"Diverged at step 2: .*loss is nan", text) and all(row in text for row in rows)


def test_data_is_escaped(job, tmp_path, tiny_data):
    rows = [{**row, "prompt": "</pre><script>alert(1)</script>" + row["prompt"]} for row in tiny_rows()]
    write_jsonl(tiny_data, rows)
    config = job(evaluate={"tasks": ["json_match"], "max_new_tokens": 2}, train__max_steps=1)
    run_here(config, tmp_path / "scratch")
    assert "<script" not in parsed(run_folder(config) / "report.html")[0]


def test_missing_or_incompatible_run_is_an_error(tmp_path):
    with pytest.raises(ArtifactError, match="is not a training run: No such file"):
        read_record(tmp_path / "nothing")
    (tmp_path / "plan.json").write_text('{"steps": 3}')
    with pytest.raises(ArtifactError, match="incompatible format"):
        read_record(tmp_path)


def test_change_is_colored_by_metric_direction():
    metrics = {"eval.loss": 1.0, "base.loss": 2.0, "eval.json_match": 0.1, "base.json_match": 0.4}
    rows = [line for line in "\n".join(render_base_vs_tuned(metrics, {})).splitlines() if "<td" in line]
    assert "number good" in rows[0] and "number bad" in rows[1]
    assert get_metric("eval.loss").help in rows[0]


def test_insignificant_change_is_not_colored():
    metrics = {"eval.loss": 1.0, "base.loss": 2.0, "eval.json_match": 0.4, "base.json_match": 0.1}
    deltas = {
        "eval.loss": {"delta": -1.0, "low": -1.5, "high": -0.5, "num_examples": 9},
        "eval.json_match": {"delta": 0.3, "low": -0.1, "high": 0.7, "num_examples": 9},
    }
    loss, match = [line for line in "\n".join(render_base_vs_tuned(metrics, deltas)).splitlines() if "<td" in line]
    assert "number good" in loss and "-1 [-1.5, -0.5]" in loss
    assert "number quiet" in match and "+0.3 [-0.1, +0.7]" in match


def test_data_is_counted_by_source(job, tiny_model, tmp_path):
    first, second = write_jsonl(tmp_path / "a.jsonl", tiny_rows(8)), write_jsonl(tmp_path / "b.jsonl", tiny_rows(4))
    config = job(data__train=[{"source": str(first)}, {"source": str(second), "weight": 2.0}], data__eval=None)
    run_here(config, tmp_path / "scratch", stop_at=1)
    train = read_record(run_folder(config)).data["train"]
    assert [facts["examples"] for facts in train["sources"].values()] == [8, 8]
    assert train["examples"] == 16 == sum(train["lengths"]["counts"])
    assert train["tokens"] == sum(facts["tokens"] for facts in train["sources"].values())
    assert 0 < train["supervised_tokens"] < train["tokens"]


def test_bad_rows_are_counted_and_named(job, tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [*tiny_rows(8), {"prompt": "a", "completion": None}])
    config = job(data__train=[{"source": str(path)}], data__eval=None, data__bad_rows="skip")
    run_here(config, tmp_path / "scratch", stop_at=1)
    folder = run_folder(config)
    text = write_report(folder).read_text(encoding="utf-8")
    assert "skipped: 1" in text and f"{path}:9: column `completion`: holds nothing" in text
    assert any(f"{path}:9" in line for line in read_record(folder).plan.summary_lines())


def test_many_files_are_counted_by_folder(job, tmp_path):
    for index in range(14):
        (tmp_path / "parts").mkdir(exist_ok=True)
        write_jsonl(tmp_path / "parts" / f"{index}.jsonl", tiny_rows(1))
    config = job(data__train=[{"source": str(tmp_path / "parts")}], data__eval=None)
    assert list(compute_statistics(prepare_training(config))["train"]["sources"]) == [str(tmp_path / "parts")]


@pytest.mark.parametrize("lengths", [[5], [1, 2, 3], [1] * 3 + [100], list(range(1000))])
def test_a_histogram_counts_every_length_once(lengths):
    found = make_histogram(lengths)
    edges, counts = found["edges"], found["counts"]
    assert len(edges) == len(counts) + 1 and len(counts) <= 20
    slow = [sum(left <= length < right for length in lengths) for left, right in pairwise(edges)]
    assert counts == slow and sum(counts) == len(lengths)


def test_series_and_tokens_by_step():
    events = [{"step": 1, "train.tokens": 10}, {"step": 2, "train.tokens": 5, "eval.loss": 3.0}]
    assert extract_series(events, "eval.loss") == ([2], [3.0])
    assert cumulative_tokens(events, [2]) == [15]
    assert plot_metric(events, "train.grad_norm") is None
    png = plot_metric([{"step": 1, "train.grad_norm": 2.0}], "train.grad_norm")
    assert png and re.match(rb"\x89PNG", png)


@pytest.mark.parametrize(
    ("numbers", "text"), [([3, 1, 2, 7], "1-3, 7"), ([5], "5"), ([NO_ROW], ""), ([NO_ROW, 2], "2"), ([2, 2, 4], "2, 4")]
)
def test_rows_are_listed_as_ranges_and_single_row_file_by_name(numbers, text):
    assert format_ranges(np.array(numbers)) == text
    (line,) = _describe_rows("search", {"rows_in": {"a.jsonl": text}})
    assert line == f"mask search: {f'rows {text} of ' if text else ''}a.jsonl"


def test_long_file_and_row_lists_are_truncated():
    lines = list(_describe_rows("train", {"rows_in": {f"{name}.jsonl": "1-3" for name in range(15)}}))
    assert len(lines) == 13 and lines[-1] == "training: 3 more files (`data.json`)"
    (long,) = _describe_rows("train", {"rows_in": {"a.jsonl": ", ".join(map(str, range(1, 999, 2)))}})
    assert len(long) < 500 and long.startswith("training: rows 1, 3, 5") and "… (all: `data.json`)" in long
