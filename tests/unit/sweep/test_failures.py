"""What a sweep's conclusion says about its failed trials."""

from __future__ import annotations

from lmray.sweep.answer import describe_answer
from lmray.sweep.failures import describe_failures, summarize_failures
from lmray.sweep.record import Trial

RANK = "adapter.r"
RATE = "train.learning_rate"
SPACE = {RANK: {"choice": [2, 4, 8, 16]}, RATE: {"loguniform": [1e-3, 1e-1]}}


def finished(name, rank, rate, loss):
    return Trial(name, {RANK: rank, RATE: rate}, "finished", {"eval.loss": loss})


def failed(name, rank, rate, error, state="failed", cause=None):
    return Trial(name, {RANK: rank, RATE: rate}, state, error=error, cause=cause or state)


def test_failures_are_grouped_and_their_region_is_named(make):
    job = make(space=SPACE)
    trials = [
        finished("001", 8, 0.01, 1.0),
        finished("002", 16, 0.02, 2.0),
        failed("003", 4, 0.01, "run `trial-003`: 4 is too small\n  hint: more"),
        failed("004", 2, 0.02, "run `trial-004`: 2 is too small"),
        failed(
            "005", 8, 0.09, "run `trial-005`, step 3: the loss is 90; rows a:1: see x/diverged.json", cause="diverged"
        ),
        failed("006", 16, 0.01, "Ray killed its worker", "oom"),
    ]
    _, _, causes, unknown, edges = describe_answer(job, trials)
    assert "4 of 6 trials" in causes and "2 failed (trials 003, 004: 4 is too small)" in causes
    assert "1 diverged (trial 005" in causes and "1 ran out of memory (trial 006" in causes
    assert "adapter.r <= 4 or train.learning_rate >= 0.09 failed" in unknown and "trial 006" in unknown
    assert "next to the failed trials with adapter.r <= 4" in edges and "No value" not in edges

    summary = summarize_failures(job, trials)
    assert [group["cause"] for group in summary["failures"]] == ["failed", "diverged", "oom"]
    assert summary["unknown"][0] == {"key": RANK, "relation": "<=", "value": 4, "trials": ["003", "004"]}


def test_a_space_is_not_widened_towards_failures(make):
    trials = [finished("001", 4, 0.095, 1.0), finished("002", 8, 0.01, 2.0)]
    assert "widen" in describe_answer(make(space=SPACE), trials)[-1]
    assert "widen" not in describe_answer(make(space=SPACE), [*trials, failed("003", 4, 0.1, "the loss is nan")])[-1]


def test_only_values_without_any_score_are_unknown(make):
    job = make(space=SPACE)
    trials = [finished("001", 2, 0.01, 1.0), finished("002", 8, 0.01, 1.0), failed("003", 4, 0.01, "")]
    assert "adapter.r = 4 failed" in describe_failures(job, trials)[1]
    assert not summarize_failures(job, [*trials, Trial("004", trials[2].values, "stopped")])["unknown"]
    assert "1 of 1 trials" in describe_answer(job, trials[2:])[0] and not describe_failures(job, trials[:2])
