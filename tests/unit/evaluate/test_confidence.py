"""Bootstrap intervals against hand-computed cases and a naive reference."""

from __future__ import annotations

import math

import numpy as np
import pytest
import sacrebleu

from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.bleu import Bleu
from lmray.components.tasks.episodes import Episodes
from lmray.components.tasks.exact_match import ExactMatch
from lmray.components.tasks.loss import Loss
from lmray.components.tasks.macro_f1 import MacroF1
from lmray.data.base import Example
from lmray.evaluate.confidence import (
    compute_deltas,
    estimate_interval_from_sums,
    reference_label,
    summarize_uncertainty,
    wilson_interval,
)

Z_SQUARED = 1.959963984540054**2
EXPECTED = [
    "the red house stands there",
    "a blue car drives by",
    "yes it is so",
    "no it is not so",
    "one more line here",
]
ANSWERS = {
    "base": ["the red car stands there", "a blue car", "no", "no it is not so", "one line"],
    "tuned": ["the red house stands there", "a blue car drives off", "yes it is so", "maybe it is so", "one more line"],
}


def evidence(task, answers):
    examples = [
        Example(({"role": "user", "content": "q"}, {"role": "assistant", "content": one}), "f:1") for one in EXPECTED
    ]
    fitted = task.for_examples(examples)
    scored = [
        ScoredExample(one.completion, text, fitted.score(one, text), fitted.statistics(one, text))
        for one, text in zip(examples, answers, strict=True)
    ]
    return [(fitted, scored)]


def matches(*values: float):
    return [(ExactMatch(), [ScoredExample("", "", {"exact_match": value}) for value in values])]


def quantile(values: list[float], share: float) -> float:
    """Linear interpolation between the two nearest ranks."""
    ordered = sorted(values)
    place = share * (len(ordered) - 1)
    low = math.floor(place)
    return ordered[low] + (place - low) * (ordered[min(low + 1, len(ordered) - 1)] - ordered[low])


def naive(metric, *, num_resamples: int, seed: int) -> tuple[float, float, float]:
    """Delta and interval of `metric(expected, answers)`, recomputed from the texts for each resample."""
    generator = np.random.default_rng(seed)
    differences = []
    for _ in range(num_resamples):
        chosen = generator.integers(0, len(EXPECTED), len(EXPECTED))
        one, other = (
            metric([EXPECTED[index] for index in chosen], [ANSWERS[label][index] for index in chosen])
            for label in ("tuned", "base")
        )
        differences.append(one - other)
    delta = metric(EXPECTED, ANSWERS["tuned"]) - metric(EXPECTED, ANSWERS["base"])
    return delta, quantile(differences, 0.025), quantile(differences, 0.975)


def corpus_bleu(expected, answers) -> float:
    return min(sacrebleu.corpus_bleu(list(answers), [list(expected)]).score / 100, 1.0)


def share_equal(expected, answers) -> float:
    return sum(one == other for one, other in zip(expected, answers, strict=True)) / len(expected)


@pytest.mark.parametrize(
    ("task", "name", "metric"),
    [(Bleu(), "eval.bleu", corpus_bleu), (ExactMatch(), "eval.exact_match_strict", share_equal)],
    ids=["bleu", "exact_match"],
)
@pytest.mark.parametrize("seed", [0, 7])
def test_intervals_match_a_naive_bootstrap(task, name, metric, seed):
    targets = {label: evidence(task, answers) for label, answers in ANSWERS.items()}
    found = compute_deltas(targets, num_resamples=200, seed=seed)["tuned"][name]
    delta, low, high = naive(metric, num_resamples=200, seed=seed)
    missed = Z_SQUARED / (len(EXPECTED) + Z_SQUARED)
    swing = 1.0 if metric is share_equal else abs(delta)
    low = min(low, delta * (1 - missed) - swing * missed)
    high = max(high, delta * (1 - missed) + swing * missed)
    assert (found.delta, found.low, found.high) == pytest.approx((delta, low, high), abs=1e-12)


@pytest.mark.parametrize(
    ("base", "tuned", "expected"),
    [(0, 1, (0.6777, 1.0)), (1, 0, (-1.0, -0.6777)), (1, 1, (-0.1611, 0.1611)), (0, 0, (-0.1611, 0.1611))],
)
def test_rows_that_all_agree_get_tangos_score_interval(base, tuned, expected):
    targets = {"base": matches(*[base] * 20), "tuned": matches(*[tuned] * 20)}
    found = compute_deltas(targets, num_resamples=20)["tuned"]["eval.exact_match"]
    assert (found.low, found.high) == pytest.approx(expected, abs=1e-4)


def test_one_miss_does_not_raise_the_lower_bound():
    def find_low(*tuned):
        targets = {"base": matches(*[0] * 20), "tuned": matches(*tuned)}
        return compute_deltas(targets, num_resamples=100)["tuned"]["eval.exact_match"].low

    assert find_low(0, *[1] * 19) < find_low(0.99, *[1] * 19) < find_low(*[1] * 20)


@pytest.mark.parametrize(
    ("scores", "expected"),
    [([1] * 20, (0.8389, 1.0)), ([1] * 18 + [0] * 2, (0.699, 0.9721)), ([0.99] * 20, (0.8305, 0.9916))],
)
def test_a_lone_target_has_its_own_interval(scores, expected):
    """The first two are Wilson's, as `scipy.stats.binomtest` gives them."""
    found = summarize_uncertainty({"tuned": matches(*scores)})["intervals"]["tuned"]["eval.exact_match"]
    assert (found["low"], found["high"], found["num_examples"]) == pytest.approx((*expected, 20), abs=1e-4)


@pytest.mark.parametrize(
    ("task", "name", "count"), [(Episodes.model_construct(), "pass_hat_k", 4), (ExactMatch(), "exact_match", 20)]
)
def test_rows_that_a_task_leaves_out_give_no_certainty(task, name, count):
    """`episodes` leaves out a row without a score, and `exact_match` counts it as 0."""
    rows = [ScoredExample("", "", {name: 1.0})] * 4 + [ScoredExample("", "", {})] * 16
    found = summarize_uncertainty({"base": [(task, rows)], "tuned": [(task, rows)]})
    own = found["intervals"]["tuned"][f"eval.{name}"]
    assert (own["low"], own["high"]) == pytest.approx(wilson_interval(4 / count, count))
    assert found["deltas"]["tuned"][f"eval.{name}"]["high"] == pytest.approx(wilson_interval(0.0, count)[1])


def test_values_of_another_step_give_no_interval():
    values_N2 = np.array([(1.0, 1)] * 20)
    assert estimate_interval_from_sums("eval.preference_accuracy", 0.9, values_N2) is None
    found = estimate_interval_from_sums("eval.preference_accuracy", 1.0, values_N2)
    assert found is not None and found.low == pytest.approx(0.8389, abs=1e-4)


def test_two_disagreeing_examples_span_both_signs():
    """Of four equally likely resamples, one is all better and one all worse, which exceeds 2.5 % on both sides."""
    found = compute_deltas({"base": matches(0, 1), "tuned": matches(1, 0)})["tuned"]["eval.exact_match"]
    assert (found.delta, found.low, found.high) == (0.0, -1.0, 1.0)


def test_pairing_removes_variance_between_examples():
    """A small gain on every example is significant, however much the examples differ."""
    hard = [0.0, 0.9] * 10
    found = compute_deltas({"base": matches(*hard), "tuned": matches(*[one + 0.1 for one in hard])})["tuned"][
        "eval.exact_match"
    ]
    assert (found.low, found.high) == (pytest.approx(0.06777, abs=1e-4), pytest.approx(0.1))


def test_losses_are_token_weighted_in_every_resample():
    def sums(*pairs):
        return [(Loss(), [ScoredExample("", "", {}, pair) for pair in pairs])]

    found = compute_deltas({"base": sums((9.0, 3), (1.0, 1)), "tuned": sums((6.0, 3), (1.0, 1))}, num_resamples=400)[
        "tuned"
    ]
    assert found["eval.loss"].delta == pytest.approx(7 / 4 - 10 / 4)
    assert (found["eval.loss"].low, found["eval.loss"].high) == (pytest.approx(-1.0), pytest.approx(0.0))
    assert found["eval.perplexity"].delta == pytest.approx(math.exp(7 / 4) - math.exp(10 / 4))


def test_corpus_metric_is_recomputed_per_resample():
    targets = {label: evidence(MacroF1(), answers) for label, answers in ANSWERS.items()}
    found = compute_deltas(targets, num_resamples=50)["tuned"]["eval.macro_f1"]
    assert found.delta == pytest.approx(2 / 5 - 1 / 5) and found.low <= found.delta <= found.high


def test_reference_is_base_or_the_first_target():
    assert (reference_label(["a", "base"]), reference_label(["b", "a"])) == ("base", "b")
    found = compute_deltas({"a": matches(1, 1), "base": matches(1, 0), "c": matches(0, 0)}, num_resamples=10)
    assert {label: one["eval.exact_match"].delta for label, one in found.items()} == {"a": 0.5, "c": -0.5}


def test_single_target_has_no_deltas():
    assert compute_deltas({"base": matches(1.0)}) == {}
