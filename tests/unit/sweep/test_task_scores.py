"""A sweep ranks, stops and explains its trials by the score of the job's task."""

from __future__ import annotations

import pytest
import yaml

from lmray.cli.run_report import read_report
from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.exact_match import ExactMatch
from lmray.config import dump
from lmray.errors import ConfigError
from lmray.evaluate.scores import save_scores
from lmray.job.graph import list_metrics
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.outcome import log_outcome
from lmray.sweep.record import Trial, open_trial, read_trials
from lmray.sweep.report import render_summary
from lmray.sweep.rungs import explain_no_rungs
from lmray.sweep.summary import Summary, summarize_sweep
from lmray.sweep.trial_jobs import make_trial_job
from lmray.sweep.uncertainty import compare_trials

SCORE = "eval.exact_match"
TASKS = {"evaluate__tasks": ["loss", "exact_match", "f1"]}
NAMED = TASKS | {"train__metric_for_best_model": "exact_match"}
NUM_ROWS = 20


def list_trial_tasks(sweep):
    return [task.name for task in make_trial_job(sweep, {}, "001").evaluate.tasks]


def test_the_jobs_measure_is_the_default_objective_and_known_at_rungs(make):
    sweep = make(NAMED, objectives={})
    assert sweep.rung_metric == (SCORE, "max") and explain_no_rungs(sweep) is None
    assert list_metrics(dump(sweep) | {"objectives": {}}) == (SCORE,), "a pipeline's gates know it"
    assert make(NAMED, objectives={"eval.exact_match_strict": "max", "model.bytes": "min"}).stops_early
    assert not make(NAMED, objectives={"eval.f1": "max"}).stops_early
    assert not make(NAMED, objectives={}, space={"train.metric_for_best_model": {"choice": ["f1", "loss"]}}).stops_early


def test_a_sweep_of_an_earlier_release_keeps_its_trials_and_is_told_how_to_stop_early(make):
    sweep = make(TASKS, objectives={SCORE: "max"})
    assert not sweep.stops_early and make_trial_job(sweep, {}, "001").validation_task is None
    key, value = explain_no_rungs(sweep).split("`")[1].split("=")
    assert sweep.changed({key: value}).stops_early


def test_trials_run_the_tasks_that_the_sweep_or_the_job_names(make):
    assert list_trial_tasks(make(TASKS)) == []
    assert list_trial_tasks(make(NAMED)) == ["exact_match"]
    assert list_trial_tasks(make(TASKS, extra_metrics=["eval.f1"])) == ["f1"]
    with pytest.raises(ConfigError, match="add `rouge`"):
        make(TASKS, extra_metrics=["eval.rougeL"])
    with pytest.raises(ConfigError, match="idle machine"):
        make({"evaluate__tasks": ["decode_speed"]}, extra_metrics=["eval.decode_tokens_per_s"])


def store_trials(sweep, num_right):
    """The winner's loss is a third below that of the baseline, which gets half of the rows right."""
    folder = run_folder(sweep)
    for name, rank, loss, right in (("001", 4, 3.0, NUM_ROWS // 2), ("002", 2, 2.0, num_right)):
        run = folder / "trials" / name
        open_trial(run, {"adapter.r": rank})
        scored = [ScoredExample("a", "b", {"exact_match": float(row < right)}) for row in range(NUM_ROWS)]
        save_scores(run, [(ExactMatch(), scored)])
        write_json(run / "losses.json", {"losses": [[loss, 1]] * NUM_ROWS})
        write_json(run / "result.json", {"metrics": {"eval.loss": loss, SCORE: right / NUM_ROWS}})
    (folder / "job.yaml").write_text(yaml.safe_dump(dump(sweep)))
    return compare_trials(sweep, folder, read_trials(folder))


@pytest.mark.parametrize(
    ("num_right", "verdict"),
    [(10, "stays at 0.5"), (11, "within the noise"), (19, "significantly better"), (1, "significantly worse")],
)
def test_a_better_loss_is_never_announced_without_the_tasks_score(make, num_right, verdict):
    sweep = make(NAMED)
    summary = summarize_sweep(sweep, store_trials(sweep, num_right))
    of_score, of_loss = summary.sentence.split("eval.loss")
    assert SCORE in of_score and verdict in of_score and "significantly better" in of_loss
    assert summary.rows[0][:3] == [SCORE, "0.5", str(num_right / NUM_ROWS)]
    assert float(summary.rows[0][3].split()[0]) == pytest.approx(num_right / NUM_ROWS - 0.5)
    assert ["adapter.r", "4", "2", ""] in summary.rows


def test_the_terminal_opens_with_baseline_and_winner(make, monkeypatch):
    sweep = make(NAMED)
    logged = []
    monkeypatch.setattr("lmray.sweep.outcome.logger.info", logged.append)
    log_outcome(sweep, store_trials(sweep, 19), is_over=True)

    store = open_store(sweep.storage)
    running = read_report(store, f"runs/{sweep.name}")
    assert "so far" in running.format_text() and running.sweep["num_trials"] == sweep.num_trials
    write_json(run_folder(sweep) / "result.json", {"status": "succeeded", "details": {"best": "002"}})
    finished = read_report(store, f"runs/{sweep.name}")
    assert finished.sweep["num_trials"] == 2, "a finished sweep waits for no further trial"

    for text in ("\n".join(logged), finished.format_text()):
        table, sentence, notes, trials = text.strip().split("\n\n")[:4]
        assert "baseline (001)" in table and "002 wins" in sentence and "intervals" in notes and SCORE in trials


def test_a_missing_score_or_baseline_is_named(make):
    sweep = make(TASKS)
    summary = summarize_sweep(sweep, [Trial("002", {"adapter.r": 2}, "finished", {"eval.loss": 1.0})])
    assert f"extra_metrics: [{SCORE}]" in summary.notes[0] and "not finished" in summary.notes[1]
    assert summary.head == ["", "winner (002)"]
    assert not summarize_sweep(sweep, [Trial("001", {}, "unfinished")]).rows


def test_a_page_shows_code_without_backticks():
    page = "".join(render_summary(Summary(notes=["Raise `<b>`."])))
    assert "<code>&lt;b&gt;</code>" in page and "`" not in page


def test_both_tables_show_the_mean_over_the_seeds(make):
    sweep = make(NAMED, confirm_seeds=1)
    store_trials(sweep, 19)
    repeat = run_folder(sweep) / "trials" / "002-seed01"
    open_trial(repeat, {"adapter.r": 2})
    write_json(repeat / "result.json", {"metrics": {"eval.loss": 1.0}})

    shown = read_report(open_store(sweep.storage), f"runs/{sweep.name}").sweep
    assert shown["summary"]["rows"][1][:3] == ["eval.loss", "3", "1.5"]
    assert shown["trials"][0]["metrics"]["eval.loss"] == 1.5
