"""Intervals, ties and the answer in words, from per-example losses."""

from __future__ import annotations

import json
import re
import runpy
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from scipy.stats import ttest_rel

from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.exact_match import ExactMatch
from lmray.components.tasks.macro_f1 import MacroF1
from lmray.evaluate.scores import save_scores
from lmray.store.storage.files import write_json
from lmray.sweep.answer import describe_answer, list_caveats
from lmray.sweep.margin import Margin, PairedScores, judge_trials
from lmray.sweep.outcome import write_outcome
from lmray.sweep.pareto import pick_best, rank_trials
from lmray.sweep.record import Trial
from lmray.sweep.retention import plan_retention
from lmray.sweep.uncertainty import Resampled, add_verdicts, compare_trials, compute_interval, resample_losses

RANK, RATE, COUNT = "adapter.r", "train.learning_rate", 40
SPACE = {RANK: {"choice": [2, 4, 8]}, RATE: {"loguniform": [1e-3, 1e-1]}}


def per_token(losses):
    return resample_losses(np.stack([losses, np.ones(len(losses))], 1))


def test_a_single_comparison_is_the_paired_t_interval():
    first, second = np.random.default_rng(0).normal(3, 1, (2, COUNT))
    expected = ttest_rel(first, second).confidence_interval()
    assert compute_interval(per_token(first), per_token(second), num_trials=2) == pytest.approx(expected, abs=0.03)
    assert compute_interval(per_token(first), per_token(second[1:]), num_trials=2) is None


def test_the_best_of_equal_trials_is_rarely_called_better():
    generator, wins = np.random.default_rng(0), np.zeros(2)
    for _ in range(300):
        losses = generator.normal(0, 1, COUNT) + generator.normal(3, 0.1, (20, COUNT))
        best, first = per_token(min(losses, key=sum)), per_token(losses[0])
        wins += [compute_interval(best, first, num_trials=count)[1] < 0 for count in (20, 2)]
    assert wins[0] / 300 <= 0.05 < wins[1] / 300


def test_seeds_widen_an_interval():
    def interval(*seeds):
        sides = (Resampled(np.full(9, np.mean(scores)), COUNT, scores) for scores in (seeds, (2.0, 2.0)))
        return compute_interval(*sides, num_trials=2, repeated=[seeds, (2.0, 2.0)])

    assert interval(1.0, 1.0)[1] < 0 < interval(0.5, 1.5)[1]


@pytest.fixture
def trials(tmp_path):
    """The baseline is clearly worse than rank 8, and rank 2 is within the noise of it."""
    generator, made = np.random.default_rng(0), []
    for name, rank, rate, loss in (("001", 4, 0.01, 2.0), ("002", 8, 0.02, 1.5), ("003", 2, 0.02, 1.52)):
        noise = generator.normal(0, 0.1, COUNT)
        write_json(
            tmp_path / "trials" / name / "losses.json", {"losses": [[loss + x, 1] for x in noise - noise.mean()]}
        )
        made.append(
            Trial(name, {RANK: rank, RATE: rate}, "finished", {"eval.loss": loss, "model.trainable_parameters": rank})
        )
    return made


def test_the_report_begins_with_the_answer(make, trials, tmp_path):
    job = make(space=SPACE)
    compared = compare_trials(job, tmp_path, trials)
    use, gain, edge = describe_answer(job, compared)
    assert "adapter.r=8" in use and "significantly better" in gain and "adapter.r at its upper end" in edge
    assert "003" in list_caveats(job, compared)[0] and "within the noise" in list_caveats(job, compared)[0]
    stopped = [Trial(f"s{n}", trials[0].values, "stopped") for n in range(5)]
    assert "optimistic" in list_caveats(job, compared + stopped)[-1] and len(list_caveats(job, compared)) == 2

    on_nf4 = replace(compared[0], details={"kind": "adapter", "origin": {"quantization": "nf4"}})
    warning = list_caveats(job, [on_nf4, *compared[1:]])[0]
    assert "nf4" in warning and on_nf4.id in warning
    write_outcome(tmp_path, job, rank_trials(job, compared), status="succeeded", artifact=None)
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert (
        page.index("winner (002)")
        < page.index("002 wins")
        < page.index("by rank and learning rate")
        < page.index("eval.loss by hyperparameter")
        and "003=" not in page
    )


def test_only_an_edited_best_job_is_kept_when_the_winner_changes(make, trials, tmp_path, monkeypatch):
    for name in ("write_plot", "write_report"):
        monkeypatch.setattr(f"lmray.sweep.outcome.{name}", lambda *_, **__: None)
    job = make(space=SPACE)
    for trial in trials[:2]:
        write_outcome(tmp_path, job, [trial], status="succeeded", artifact=None)
    assert list(tmp_path.glob("best.yaml.*")) == []

    (tmp_path / "best.yaml").write_text("# mine")
    write_outcome(tmp_path, job, trials, status="succeeded", artifact=None)
    assert [path.read_text() for path in tmp_path.glob("best.yaml.*")] == ["# mine"]


def test_tied_picks_the_cheapest_that_is_shown_to_be_within_the_margin(make, trials, tmp_path):
    job = make(space=SPACE, pick="tied")
    compared = compare_trials(job, tmp_path, trials)
    assert pick_best(job, compared).id == "002"
    assert re.search(r"003 is cheaper, but 40 .* within 2 % .* about [\d,]+ would", describe_answer(job, compared)[2])

    job = job.changed({"pick.margin": 0.1})
    compared = compare_trials(job, tmp_path, trials)
    assert pick_best(job, compared).id == "003" and "within 10 % of the best" in describe_answer(job, compared)[0]
    write_outcome(tmp_path, job, rank_trials(job, compared), status="succeeded", artifact=None)
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert "002=" in page and "001=" not in page
    written = json.loads((tmp_path / "sweep.json").read_bytes())
    assert written["margin"] == {"metric": "eval.loss", "value": 0.1, "is_relative": True}
    assert 0.02 < written["trials"][0]["verdict"]["max_shortfall"] < 0.15

    compared = compare_trials(job, tmp_path / "stored without losses", trials)
    assert pick_best(job, compared).id == "002" and "no interval" in describe_answer(job, compared)[1]
    assert "without per-example scores" in describe_answer(job, compared)[2]


def test_a_tasks_scores_have_intervals_too(make, tmp_path):
    job = make({"evaluate__tasks": ["exact_match"]}, objectives={"eval.exact_match": "max"}, pick={"margin": 0.2})
    trials = []
    for name, right in (("001", 10), ("002", 30), ("003", 29)):
        scored = [ScoredExample("a", "b", {"exact_match": float(n < right)}) for n in range(COUNT)]
        save_scores(tmp_path / "trials" / name, [(ExactMatch(), scored)])
        trials.append(Trial(name, {RANK: 2}, "finished", {"eval.exact_match": right / COUNT}))
    assert job.pick.tied and [trial.is_tied for trial in compare_trials(job, tmp_path, trials)] == [False, True, True]


def test_an_equal_score_on_few_examples_does_not_let_the_cheaper_trial_win(make):
    job = make(space=SPACE, pick="tied")
    trials = []
    for rank in (2, 8):
        trials.append(Trial(f"r{rank}", {RANK: rank}, "finished", {"eval.loss": 1, "model.trainable_parameters": rank}))
    resampled = {trial.id: Resampled(np.linspace(0.9, 1.1, 10), COUNT, (1.0,)) for trial in trials}
    assert pick_best(job, add_verdicts(job, trials, resampled)).id == "r8"
    assert plan_retention(job, trials)["r8"] == "result"


def judge_equal_trials(metric, num_examples, *, num_trials=2, seed_variance=0.0):
    """The verdict on a trial that, like the best, has a score of 1 on every example."""
    scores = PairedScores(-np.ones(2), -np.ones((2, 10)), num_examples, np.full(2, 3), seed_variance, 4)
    return judge_trials(scores, Margin(metric), rivals=[0, 1], num_trials=num_trials)[1]


@pytest.mark.parametrize("metric", ["eval.accuracy", "eval.reward", "eval.of_a_plugin"])
def test_agreement_on_few_examples_proves_no_margin(metric):
    few = judge_equal_trials(metric, 50)
    assert not few.is_tied and few.max_shortfall == pytest.approx(3 / 50, rel=0.01), "the rule of three"
    assert few.num_examples_needed == 150 and judge_equal_trials(metric, 150).is_tied
    assert not judge_equal_trials(metric, 150, num_trials=8).is_tied, "more trials need more evidence"
    noisy = judge_equal_trials(metric, 10_000, seed_variance=0.001)
    assert noisy.is_undecided and noisy.num_examples_needed is None


def test_simulated_sweeps_rarely_prefer_a_trial_beyond_the_margin():
    simulate = runpy.run_path(str(Path(__file__).parents[3] / "benchmarks" / "sweep_picks.py"))["simulate"]
    for metric in ("eval.accuracy", "eval.loss"):
        rates = simulate(metric, "beyond", num_examples=200, num_trials=8, num_sweeps=60)
        assert rates["cheaper and too bad"] <= 0.05 < rates["too bad by overlap"], metric
    assert simulate("eval.loss", "equal", num_examples=1000, num_trials=4, num_sweeps=10)["cheaper"] >= 0.5


def test_trials_that_differ_alike_on_every_row_get_an_interval_with_a_width():
    right = Resampled(np.ones(50), 20, (1.0,))
    wrong = Resampled(np.zeros(50), 20, (0.0,))
    assert compute_interval(right, wrong, num_trials=2, metric="eval.accuracy") == pytest.approx((0.678, 1), abs=1e-3)
    tie = compute_interval(right, right, num_trials=2, metric="eval.accuracy")
    assert tie == pytest.approx((-0.161, 0.161), abs=1e-3)


def test_trials_that_agree_on_one_row_of_a_rare_label_are_not_tied_in_macro_f1(make, tmp_path):
    job = make(space=SPACE, pick="tied", objectives={"eval.macro_f1": "max"}, job={"evaluate": {"tasks": ["macro_f1"]}})

    def compare(num_rare):
        labels = [0] * (400 - num_rare) + [1] * num_rare
        rows = [ScoredExample("", "", {"macro_f1": 1.0}, (label, label)) for label in labels]
        trials = []
        for rank in (8, 2):
            save_scores(tmp_path / "trials" / f"r{rank}", [(MacroF1(labels=("a", "b")), rows)])
            metrics = {"eval.macro_f1": 1.0, "model.trainable_parameters": rank}
            trials.append(Trial(f"r{rank}", {RANK: rank}, "finished", metrics))
        return compare_trials(job, tmp_path, trials)

    assert all(trial.is_tied for trial in compare(200))
    (other,) = [trial for trial in compare(1) if not trial.is_tied]
    assert other.interval == pytest.approx((-0.33, 0.33), abs=0.01)
