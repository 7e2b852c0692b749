"""Trial records on disk, progress display and sweep outputs."""

from __future__ import annotations

import csv
import io
import json
import math
import re
from dataclasses import replace
from xml.etree import ElementTree

import pytest

from lmray.config.search import Space
from lmray.store.metrics.events import EventLog
from lmray.store.metrics.progress_state import EtaEstimator
from lmray.sweep.charts import TrialMark, plot_hyperparameters
from lmray.sweep.outcome import write_outcome
from lmray.sweep.pareto import rank_trials
from lmray.sweep.program import render_progress_table, summarize_progress
from lmray.sweep.record import Trial, mark_failed, mark_stopped, open_trial, read_trials


def test_trials_are_read_from_their_folders(tmp_path):
    for name, losses in (("a", [3.0, 2.0]), ("b", [4.0]), ("c", []), ("d", [1.0]), ("e", [])):
        place = tmp_path / "trials" / name
        open_trial(place, {"adapter.r": 2}, until=4)
        for step, loss in enumerate(losses, 1):
            EventLog(place / "events.jsonl").append(step * 2, {"train.loss": 1.0, "eval.loss": loss})
    details = {"adapter": "x", "base": {}, "run_key": "k"}
    (tmp_path / "trials/a/result.json").write_text(json.dumps({"metrics": {"eval.loss": 1.9}, "details": details}))
    mark_stopped(tmp_path / "trials/b", 2)
    mark_failed(tmp_path / "trials/c", "no", is_final=False)
    mark_failed(tmp_path / "trials/e", "out of memory", state="oom")
    found = {trial.id: trial for trial in read_trials(tmp_path)}
    assert {id: (one.state, one.metrics.get("eval.loss"), one.step) for id, one in found.items()} == {
        "a": ("finished", 1.9, 4),
        "b": ("stopped", 4.0, 2),
        "c": ("failed", None, 0),
        "d": ("unfinished", 1.0, 2),
        "e": ("oom", None, 0),
    }
    assert found["a"].details == details and found["a"].losses == {2: 3.0, 4: 2.0} and found["d"].until == 4
    assert (found["c"].error, found["c"].is_final, found["e"].is_final) == ("no", False, True)
    open_trial(tmp_path / "trials/b", {"adapter.r": 2})
    assert {trial.id: trial.state for trial in read_trials(tmp_path)}["b"] == "unfinished", "it resumes"


@pytest.mark.parametrize(
    ("stored", "cause"),
    [
        ({"error": "step 3: the loss is 90; rows a:1: see x/diverged.json", "state": "failed"}, "diverged"),
        ({"error": "the calibration statistics are not finite", "state": "failed"}, "diverged"),
        ({"error": "the gradient norm is -inf"}, "diverged"),
        ({"error": "the size is infeasible"}, "failed"),
        ({"error": "the limit is inf", "state": "oom"}, "oom"),
        ({"error": "the score is nan", "state": "failed", "cause": "failed"}, "failed"),
    ],
)
def test_a_cause_is_inferred_only_if_none_is_stored(tmp_path, stored, cause):
    place = tmp_path / "trials/001"
    open_trial(place, {})
    (place / "error.json").write_text(json.dumps(stored))
    assert read_trials(tmp_path)[0].cause == cause

    (place / "result.json").write_text(json.dumps({"metrics": {}}))
    assert read_trials(tmp_path)[0].cause is None, "a result outranks an error"


def trial(id, state="finished", loss=1.0, step=8, **values):
    metrics = {} if loss is None else {"eval.loss": loss, "model.parameters": 1000}
    own = values or {"adapter.r": 2, "train.learning_rate": 0.01}
    return Trial(id, own, state, metrics, step, losses={} if loss is None else {2: loss + 1, step: loss})


TRIALS = (
    trial("f", "failed", None, 0),
    trial("s4", "stopped", 0.5, 4),
    trial("b", loss=2.0),
    trial("a", loss=1.0),
    trial("u", "unfinished", 0.1, 2),
)


def test_progress_shows_best_trial_so_far(make):
    job, pace = make(search={"num_trials": 5}), EtaEstimator()
    assert summarize_progress(job, (), pace).format_line(1.0) == "trials 0/5  1.0 s elapsed"
    assert summarize_progress(job, TRIALS, pace).facts == "best eval.loss 1"
    lines = render_progress_table(job, TRIALS, pace).renderables
    assert "trials 4/5" in lines[0].plain
    assert [cell.plain for cell in lines[1].columns[0].cells] == ["u", "a", "b", "s4", "f"], "running trials come first"
    assert next(iter(lines[1].columns[1].cells)).plain == "running"


@pytest.mark.draws
@pytest.mark.parametrize("trials", [TRIALS, (), (trial("s", "stopped"),)], ids=["all", "none", "one left"])
@pytest.mark.parametrize("objectives", [{"eval.loss": "min"}, {"eval.loss": "min", "model.parameters": "min"}], ids=str)
def test_outputs_are_written_for_any_trials(make, tmp_path, trials, objectives):
    job = make(objectives=objectives)
    write_outcome(tmp_path, job, rank_trials(job, trials), status="succeeded", artifact=None)
    assert (tmp_path / "sweep.png").read_bytes().startswith(b"\x89PNG")
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert all(page.count(f'data-name="{one.id}"') >= 2 for one in trials), "in the charts and in the table"
    written = json.loads((tmp_path / "sweep.json").read_text(encoding="utf-8"))
    assert written["best"] == ("a" if trials is TRIALS else None) and len(written["trials"]) == len(trials)
    assert (tmp_path / "best.yaml").exists() == (trials is TRIALS)


def test_user_text_is_escaped_in_csv_and_html(make, tmp_path):
    space = {"adapter.target_modules": {"choice": ["=1+1", "<b>"]}}
    trials = [trial("a", **{"adapter.target_modules": "=1+1"}), trial("b", **{"adapter.target_modules": "<b>"})]
    write_outcome(tmp_path, make(space=space), trials, status="succeeded", artifact=None)
    lines = list(csv.DictReader(io.StringIO((tmp_path / "trials.csv").read_text(encoding="utf-8"))))
    assert [one["adapter.target_modules"] for one in lines] == ["'=1+1", "<b>"]
    assert lines[0]["eval.loss"] == "1.0" and lines[0]["front"] == "1"
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "&lt;b&gt;" in page and "<b>b" not in page and "target_modules: <b>" not in page


@pytest.mark.draws
def test_user_text_stays_text_in_the_charts(make, tmp_path):
    choices = [r"$\no{$", '<g id="trial:a">']
    space = {"adapter.target_modules": {"choice": choices}}
    trials = [trial(id, **{"adapter.target_modules": choice}) for id, choice in zip("ab", choices, strict=True)]
    write_outcome(tmp_path, make(space=space), trials, status="succeeded", artifact=None)

    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    chart = read_chart(page, "eval.loss by hyperparameter")
    assert set(choices) <= {text.text for text in chart.findall(".//{*}text")}
    tooltips = {mark.get("data-name"): mark[0].text for mark in chart.findall(".//*[@data-name]")}
    assert choices[0] in tooltips["a"] and choices[1] in tooltips["b"]


def test_a_trial_is_plotted_at_its_value_and_score_and_without_a_score_on_the_edge():
    spaces = {"r": Space(choice=(8, 2)), "rate": Space(loguniform=(1e-3, 1e-1))}
    tried = {"a": ({"r": 2, "rate": 0.5}, 3.0), "b": ({"r": 4}, 4.0), "c": ({"r": 8}, math.nan)}
    points = [(TrialMark(id, "finished", "", ""), values, score) for id, (values, score) in tried.items()]
    ranks, rates = plot_hyperparameters(spaces, points, label="loss").axes

    assert [label.get_text() for label in ranks.get_xticklabels()] == ["8", "2", "4"]
    assert [line.get_xydata().tolist() for line in ranks.lines] == [[[1, 3]], [[2, 4]], [[0, 0]]]
    assert ranks.get_ylim()[0] > 2, "the edge is no score"
    assert [line.get_gid() for line in rates.lines] == ["trial:a"]
    assert rates.get_xscale() == "log" and rates.get_xlim()[0] < 1e-3 and rates.get_xlim()[1] > 0.5


def read_chart(page, description):
    return ElementTree.fromstring(re.search(f'aria-label="{description}">(<svg.*?</svg>)', page, re.DOTALL)[1])


def test_a_logged_metric_does_not_shadow_a_searched_field(make, tmp_path):
    rate = "train.learning_rate"
    stopped = replace(trial("a", **{rate: 0.5}), metrics={"eval.loss": 1.0, rate: 0.25})
    write_outcome(tmp_path, make(space={rate: {"choice": [0.5, 1]}}), [stopped], status="succeeded", artifact=None)
    (line,) = csv.DictReader(io.StringIO((tmp_path / "trials.csv").read_text(encoding="utf-8")))
    assert (line[rate], line[f"last {rate}"]) == ("0.5", "0.25")
