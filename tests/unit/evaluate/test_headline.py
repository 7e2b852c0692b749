"""The score that a report opens with, and what it claims of it."""

from __future__ import annotations

import pytest

from lmray.evaluate.headline import choose_headline_metric, render_headline


@pytest.mark.parametrize(
    "score", ["accuracy", "macro_f1", "ndcg_at_10", "rougeL", "preference_accuracy", "greedy_reward", "of_a_plug_in"]
)
def test_the_score_of_a_task_or_method_goes_before_the_loss(score):
    others = {"eval.loss": 1.0, "eval.seconds": 2.0, "eval.eos_probability": 0.9, "eval.lm_eval.piqa.acc": 0.6}
    assert choose_headline_metric(others) == "eval.loss"
    assert choose_headline_metric(others | {f"eval.{score}": 0.5}) == f"eval.{score}"


def test_the_score_that_the_job_selects_by_leads_unless_it_is_a_loss():
    metrics = {"eval.accuracy": 0.9, "eval.macro_f1": 0.5, "eval.log_loss": 0.3}
    assert choose_headline_metric(metrics, "eval.macro_f1") == "eval.macro_f1"
    assert choose_headline_metric(metrics, "eval.log_loss") == "eval.accuracy"
    assert choose_headline_metric({"train.loss": 1.0}, "eval.accuracy") is None


@pytest.mark.parametrize(
    ("name", "low", "claim"),
    [
        ("accuracy", 0.1, "better"),
        ("loss", 0.1, "worse"),
        ("of_a_plug_in", 0.1, "higher"),
        ("accuracy", 0.0, "not differ significantly"),
        ("accuracy", None, "may be chance"),
    ],
)
def test_the_claim_follows_the_direction_and_the_interval(name, low, claim):
    delta = None if low is None else {"delta": 0.5, "low": low, "high": 0.9, "num_examples": 24}
    tiles, sentence, _ = render_headline(f"eval.{name}", {f"base.{name}": 0.25, f"eval.{name}": 0.75}, delta)
    assert tiles.index(">0.25<") < tiles.index(">0.75<") < tiles.index(">+0.5<")
    assert claim in sentence


def test_a_base_model_that_was_not_scored_gets_no_number():
    tiles, sentence, _ = render_headline("eval.accuracy", {"eval.accuracy": 0.75, "base.loss": 2.0})
    assert "base" not in tiles and "not been measured" in sentence
    tiles, _, _ = render_headline("eval.preference_accuracy", {"eval.preference_accuracy": 0.75})
    assert "base" not in tiles and "chance" in tiles
