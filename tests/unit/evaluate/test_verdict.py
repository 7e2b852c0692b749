"""The rules of the verdict at their edges, and what a run records for them."""

from __future__ import annotations

import pytest

from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.macro_f1 import MacroF1
from lmray.evaluate.verdict import Evidence, compare_evaluated, describe_comparisons, find_objections
from lmray.job.gate import Gate
from lmray.result_details import ModelDetails
from lmray.store.artifacts.evaluations import Scores
from lmray.store.artifacts.overview import MainScore, ScoreChange
from lmray.store.metrics import names

CONSTANT = {"most_frequent_label": {"eval.accuracy": 0.9, "eval.macro_f1": 0.47}}
WORSE = ScoreChange("a@1", MainScore("eval.f1", 0.9), "a@2", MainScore("eval.f1", 0.5), True, {}, (-0.45, -0.35), True)


def judge(details: ModelDetails, **scores: float) -> list[str]:
    metrics = {name.replace("_", ".", 1): value for name, value in scores.items()}
    return find_objections(Evidence(metrics, describe_comparisons(details, metrics)))


def with_delta(metric: str, delta: float, margin: float, **fields) -> ModelDetails:
    return ModelDetails(
        deltas={"tuned": {metric: {"delta": delta, "low": delta - margin, "high": delta + margin}}}, **fields
    )


@pytest.mark.parametrize(
    ("metrics", "evaluations", "is_refused"),
    [
        ({}, [], False),
        ({"eval.loss": 0.0}, [], False),
        ({"eval.rougeL": 0.3, "eval.exact_match": 0.0}, [], False),
        ({"eval.exact_match": 0.0, "eval.loss": 0.1}, [], True),
        ({}, [{"eval.accuracy": 0.0}], True),
        ({"eval.accuracy": 0.0}, [{"eval.loss": 0.1}], True),
        ({"eval.accuracy": 0.8}, [{"eval.accuracy": 0.0}], False),
        ({"eval.accuracy": 0.8, "data.seen_rows": 9}, [{"eval.accuracy": 0.0}], True),
        ({"eval.accuracy": 0.8, "data.seen_rows": 9}, [{"eval.loss": 0.1}], False),
    ],
)
def test_only_a_main_score_that_is_always_0_counts(metrics, evaluations, is_refused):
    assert bool(find_objections(Evidence(metrics, {}, [*map(Scores, evaluations)]))) == is_refused


@pytest.mark.parametrize(
    ("accuracy", "macro_f1", "is_refused"), [(0.9, 0.47, True), (0.8, 0.7, False), (0.91, 0.4, False)]
)
def test_either_score_may_beat_the_most_frequent_label(accuracy, macro_f1, is_refused):
    evidence = Evidence({"eval.accuracy": accuracy, "eval.macro_f1": macro_f1}, CONSTANT)
    assert bool(find_objections(evidence)) == is_refused


def test_only_a_later_ending_replaces_the_scores_that_are_compared():
    better = {"eval.accuracy": 0.99}
    assert find_objections(Evidence({"eval.accuracy": 0.5}, CONSTANT, [Scores(better)]))
    assert not find_objections(Evidence({"eval.accuracy": 0.5}, CONSTANT, [Scores(better | {"train.loss": 1.0})]))


def evaluate(value: float, *, base: float, metric: str = "eval.f1") -> Scores:
    deltas = with_delta(metric, value - base, 0.1).deltas["tuned"]
    return Scores({metric: value}, differences=compare_evaluated({metric: value}, (), {metric: base}, deltas))


def test_evaluations_stand_in_for_a_comparison_that_the_training_lacks():
    bad = evaluate(0.3, base=0.7)
    (objection,) = find_objections(Evidence({"eval.loss": 0.1}, {}, [bad]))
    assert "f1 0.3 against 0.7" in objection
    assert not find_objections(Evidence({}, {}, [bad, evaluate(0.9, base=0.7)]))
    assert not find_objections(Evidence({"eval.f1": 0.9}, {}, [evaluate(3.0, base=2.0, metric="eval.loss")]))

    trained = {"eval.f1": 0.9, "base.f1": 0.7}
    origin = {"base_margins": {"eval.f1": 0.1}}
    assert not find_objections(Evidence(trained, origin, [bad]))
    assert find_objections(Evidence(trained | {"data.seen_rows": 9}, origin, [bad]))


@pytest.mark.parametrize(("labels", "is_refused"), [("abbb", True), ("bbbb", False)])
def test_an_evaluation_compares_with_the_most_frequent_of_several_labels(labels, is_refused):
    rows = [ScoredExample(label, "b", {"accuracy": float(label == "b")}) for label in labels]
    metrics = {"eval.accuracy": labels.count("b") / len(labels)}
    differences = compare_evaluated(metrics, [(MacroF1(labels=("a", "b")), rows)], {}, {})
    assert bool(find_objections(Evidence({}, {}, [Scores(metrics, differences=differences)]))) == is_refused


def test_without_baselines_the_most_frequent_label_is_scored_as_its_task_would():
    task = MacroF1(labels=("a", "b", "c"))
    rows = [ScoredExample(label, "b", {"macro_f1": 0.0}, (task.labels.index(label), 1)) for label in "abbbc"]
    constant = describe_comparisons(ModelDetails(), {}, [(task, rows)])["most_frequent_label"]
    assert constant == pytest.approx({"eval.accuracy": 0.6, "eval.macro_f1": task.aggregate(rows)["macro_f1"]})


def test_a_loss_against_the_base_model_counts_beyond_its_interval():
    assert judge(with_delta("eval.f1", -0.2, 0.1), eval_f1=0.5, base_f1=0.7)
    assert not judge(with_delta("eval.f1", -0.2, 0.3), eval_f1=0.5, base_f1=0.7)
    assert judge(with_delta("eval.loss", 0.2, 0.1), eval_loss=0.7, base_loss=0.5)
    assert not judge(with_delta("eval.loss", -0.2, 0.1), eval_loss=0.5, base_loss=0.7)
    assert not judge(ModelDetails(), eval_f1=0.5, base_f1=0.7)


def test_without_a_paired_interval_the_two_intervals_must_not_overlap():
    intervals = {"tuned": {"eval.f1": {"low": 0.4, "high": 0.6}}, "base": {"eval.f1": {"low": 0.65, "high": 0.8}}}
    assert judge(ModelDetails(intervals=intervals), eval_f1=0.5, base_f1=0.7)
    intervals["base"]["eval.f1"]["low"] = 0.55
    assert not judge(ModelDetails(intervals=intervals), eval_f1=0.5, base_f1=0.7)


@pytest.mark.parametrize(
    ("origin", "metrics", "is_refused"),
    [
        ({"pruned_share": 0.3}, {"eval.f1": 0.5, "base.f1": 0.7}, False),
        ({"pruned_share": 0.2}, {"eval.f1": 0.5, "base.f1": 0.7}, True),
        ({"pruned_share": 0.2}, {"eval.loss": 1.2, "base.loss": 1.0}, False),
        ({"pruned_share": 0.2}, {"eval.loss": 1.3, "base.loss": 1.0}, True),
        ({"quantization_limit": 0.15}, {"eval.f1": 0.6, "base.f1": 0.7}, False),
        ({"quantization_limit": 0.01}, {"eval.f1": 0.6, "base.f1": 0.7}, True),
        ({"quantization_limit": 0.01}, {"eval.loss": 7.06, "train.unquantized_loss": 7.05, "base.loss": 0.96}, True),
        ({"quantization_limit": 0.15}, {"eval.loss": 1.5, "train.unquantized_loss": 0.9, "base.loss": 0.96}, False),
        ({"quantization_limit": 0.15}, {"eval.loss": 1.1, "train.unquantized_loss": 1.05, "base.loss": 0.96}, True),
    ],
)
def test_a_smaller_model_may_lose_only_what_its_job_allows(origin, metrics, is_refused):
    margins = {"base_margins": {"eval.f1": 0.01, "eval.loss": 0.01}}
    assert bool(find_objections(Evidence(metrics, origin | margins))) == is_refused


@pytest.mark.parametrize(
    ("limit", "metrics", "is_refused"),
    [
        ("eval.f1 >= 0.1", {"eval.f1": 0.1, "base.f1": 0.7}, False),
        ("eval.f1 >= 0.3", {"eval.f1": 0.1, "base.f1": 0.7}, True),  # it has passed on other rows
        ("eval.f1 >= 0", {"eval.f1": 0.0, "base.f1": 0.7}, True),
        ("eval.f1 > 0", {"eval.f1": 0.1, "base.f1": 0.7}, True),
        ("eval.f1 <= 0.99", {"eval.f1": 0.1, "base.f1": 0.7}, True),
        ("model.bytes <= 1e9", {"eval.f1": 0.1, "base.f1": 0.7}, True),
        ("eval.f1 >= base.f1 - 0.6", {"eval.f1": 0.1, "base.f1": 0.7}, False),
        ("eval.f1 >= production.eval.f1 - 0.6", {"eval.f1": 0.1, "base.f1": 0.7}, True),
        ("eval.f1 >= base.f1 in every group", {"eval.f1": 0.6, "base.f1": 0.7}, False),
        ("eval.loss <= 2", {"eval.loss": 2.0, "base.loss": 1.0}, False),
        ("eval.loss <= base.loss + 0.5", {"eval.loss": 2.0, "base.loss": 1.0}, True),
    ],
)
def test_a_stated_limit_excuses_only_its_own_loss_of_a_smaller_model(limit, metrics, is_refused):
    margins = {"base_margins": {"eval.f1": 0.01, "eval.loss": 0.01}}
    limits = [Gate.parse(limit)]
    assert bool(find_objections(Evidence(metrics, {"pruned_share": 0.2} | margins, limits=limits))) == is_refused
    assert find_objections(Evidence(metrics, margins, limits=limits))


def test_a_smaller_model_gets_no_allowance_against_one_that_is_as_small():
    assert find_objections(Evidence({}, {"pruned_share": 0.3}, change=WORSE))
    assert not find_objections(Evidence({}, {"pruned_share": 0.4}, change=WORSE))
    assert find_objections(Evidence({}, {"pruned_share": 0.4}, change=WORSE, replaces_compressed=True))


@pytest.mark.parametrize("better", ["min", "max"])
@pytest.mark.parametrize("delta", [-0.2, 0.2])
def test_a_plugins_score_is_judged_without_the_plugin(better, delta, monkeypatch):
    metrics = {"eval.rhyme": 0.5 + delta, "base.rhyme": 0.5, "eval.loss": 1.0}
    with monkeypatch.context() as patch:
        patch.setitem(names._PLUGIN_METRICS, "eval.rhyme", names.Metric("", "", better))
        origin = describe_comparisons(with_delta("eval.rhyme", delta, 0.1), metrics)
    assert bool(find_objections(Evidence(metrics, origin))) == ((delta < 0) == (better == "max"))
