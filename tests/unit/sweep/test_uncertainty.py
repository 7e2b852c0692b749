"""Intervals, ties and the answer in words, from per-example losses."""

from __future__ import annotations

import numpy as np
import pytest
from scipy.stats import ttest_rel

from lmray.evaluate.scores import save_scores
from lmray.storage.files import write_json
from lmray.sweep.answer import describe_answer, list_caveats
from lmray.sweep.outcome import write_outcome
from lmray.sweep.pareto import pick_best, rank_trials
from lmray.sweep.record import Trial
from lmray.sweep.uncertainty import Resampled, compare_trials, compute_interval, resample_losses
from lmray.tasks.base import ScoredExample
from lmray.tasks.exact_match import ExactMatch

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
        sides = (Resampled(np.zeros(9), COUNT, scores) for scores in (seeds, (2.0, 2.0)))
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
    write_outcome(tmp_path, job, rank_trials(job, compared), status="succeeded", artifact=None)
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert page.index(use) < page.index("by rank and learning rate") < page.index("003=") and "001=" not in page


def test_tied_picks_the_cheapest_within_the_noise(make, trials, tmp_path):
    job = make(space=SPACE, pick="tied")
    assert pick_best(job, compare_trials(job, tmp_path, trials)).id == "003"
    compared = compare_trials(job, tmp_path / "stored without losses", trials)
    assert pick_best(job, compared).id == "002" and "no interval" in describe_answer(job, compared)[1]


def test_a_tasks_scores_have_intervals_too(make, tmp_path):
    job, trials = make({"evaluate__tasks": ["exact_match"]}, objectives={"eval.exact_match": "max"}), []
    for name, right in (("001", 10), ("002", 30), ("003", 29)):
        scored = [ScoredExample("a", "b", {"exact_match": float(n < right)}) for n in range(COUNT)]
        save_scores(tmp_path / "trials" / name, [(ExactMatch(), scored)])
        trials.append(Trial(name, {RANK: 2}, "finished", {"eval.exact_match": right / COUNT}))
    assert [trial.is_tied for trial in compare_trials(job, tmp_path, trials)] == [False, True, True]
