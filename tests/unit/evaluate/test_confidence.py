"""Bootstrap intervals against hand-computed cases and a naive reference."""

from __future__ import annotations

import math

import numpy as np
import pytest
import sacrebleu
from sklearn.metrics import f1_score

from lmray.components.tasks.base import ScoredExample, Task
from lmray.components.tasks.bleu import Bleu
from lmray.components.tasks.decision import Decision
from lmray.components.tasks.episodes import Episodes
from lmray.components.tasks.exact_match import ExactMatch
from lmray.components.tasks.loss import Loss
from lmray.components.tasks.macro_f1 import MacroF1
from lmray.data.base import Example
from lmray.evaluate.confidence import (
    NUM_BLOCKS,
    compute_deltas,
    estimate_interval_from_sums,
    reference_label,
    resample_task,
    resample_totals,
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


def corpus_bleu(expected, answers) -> float:
    return min(sacrebleu.corpus_bleu(list(answers), [list(expected)]).score / 100, 1.0)


def share_equal(expected, answers) -> float:
    return sum(one == other for one, other in zip(expected, answers, strict=True)) / len(expected)


def macro_f1(expected, answers) -> float:
    predicted = [answer if answer in EXPECTED else "none" for answer in answers]
    return float(f1_score(expected, predicted, labels=sorted({*expected, *predicted} - {"none"}), average="macro"))


@pytest.mark.parametrize(
    ("task", "name", "metric"),
    [
        (Bleu(), "eval.bleu", corpus_bleu),
        (ExactMatch(), "eval.exact_match_strict", share_equal),
        (MacroF1(), "eval.macro_f1", macro_f1),
    ],
    ids=["bleu", "exact_match", "macro_f1"],
)
def test_each_resample_has_the_metric_of_its_texts(task, name, metric):
    answers = [*ANSWERS["tuned"][:3], EXPECTED[2], "one line"]
    draws = resample_task(*evidence(task, answers)[0])[name].draws_R
    for draw, chosen in zip(draws, np.random.default_rng(0).integers(0, 5, (12, 5)), strict=False):
        assert draw == pytest.approx(metric([EXPECTED[row] for row in chosen], [answers[row] for row in chosen]))


def test_blocks_of_rows_give_the_spread_of_single_rows_whatever_their_order():
    count = 4 * NUM_BLOCKS + 7
    values = np.arange(count) % 2
    assert (resample_totals(np.ones(count)) == count).all()
    assert resample_totals(values).std() == pytest.approx(math.sqrt(count) / 2, rel=0.1)

    own = summarize_uncertainty({"tuned": matches(*values.tolist())})["intervals"]["tuned"]["eval.exact_match"]
    assert (own["low"], own["high"]) == pytest.approx(wilson_interval(values.mean(), count))


def test_a_task_with_its_own_formula_gets_the_same_resamples():
    class OwnMean(ExactMatch):
        def aggregate(self, scored):
            return {"exact_match": sum(item.scores["exact_match"] for item in scored) / len(scored)}

    class Highest(ExactMatch):
        def aggregate(self, scored):
            return {"exact_match": max(item.scores["exact_match"] for item in scored)}

    def resample(task: type[Task]):
        ((_, scored),) = matches(0.1, 0.5, 0.6, 0.9)
        return resample_task(task.model_construct(), scored)["eval.exact_match"].draws_R

    assert resample(OwnMean) == pytest.approx(resample(ExactMatch))
    assert set(resample(Highest)) == {0.1, 0.5, 0.6, 0.9}


def decide(*rows):
    """Each row has the right label, the predicted label, and the probability of the prediction."""
    scored = []
    for right, predicted, confidence in rows:
        loss = -math.log(confidence if right == predicted else 1 - confidence)
        scored.append(
            ScoredExample("", "", {"accuracy": float(right == predicted)}, (right, predicted, confidence, loss))
        )
    return [(Decision(), scored)]


@pytest.mark.parametrize(("num_rare", "low"), [(1, 0.671), (10, 0.919), (50, 0.963)])
def test_macro_f1_is_as_certain_as_its_rarest_label(num_rare, low):
    """Wilson's lowest recall for one row of one is 0.207, which is an F1 of 0.342. The other label's is about 1."""
    scores = decide(*[(0, 0, 0.9)] * (100 - num_rare), *[(1, 1, 0.9)] * num_rare)
    found = summarize_uncertainty({"base": scores, "tuned": scores})
    assert found["intervals"]["tuned"]["eval.macro_f1"]["low"] == pytest.approx(low, abs=1e-3)
    assert found["intervals"]["tuned"]["eval.accuracy"]["low"] == pytest.approx(0.963, abs=1e-3)
    assert found["deltas"]["tuned"]["eval.macro_f1"]["low"] == pytest.approx(low - 1, abs=1e-3)


@pytest.mark.parametrize(("num_rare", "is_shown"), [(1, False), (10, True)])
def test_a_gain_in_macro_f1_takes_more_than_one_rare_row(num_rare, is_shown):
    common = [(0, 0, 0.9)] * 99
    targets = {"base": decide(*common, *[(1, 0, 0.9)] * num_rare), "tuned": decide(*common, *[(1, 1, 0.9)] * num_rare)}
    assert (compute_deltas(targets)["tuned"]["eval.macro_f1"].low > 0) == is_shown


@pytest.mark.parametrize(("confidence", "may_be_calibrated"), [(0.9, True), (0.55, False)])
def test_a_gap_that_chance_explains_shows_no_calibration_error(confidence, may_be_calibrated):
    found = summarize_uncertainty({"tuned": decide(*[(0, 0, confidence)] * 20)})["intervals"]["tuned"]
    assert (found["eval.calibration_error"]["low"] == 0) == may_be_calibrated


def test_the_interval_of_a_skewed_loss_holds_its_mean():
    samples = np.random.default_rng(0).lognormal(1, 1, (200, 30))
    found = [estimate_interval_from_sums("eval.loss", row.mean(), np.stack([row, np.ones(30)], 1)) for row in samples]
    assert np.mean([interval.low <= math.exp(1.5) <= interval.high for interval in found]) >= 0.91


def test_a_loss_without_a_mistake_allows_for_mistakes():
    scored = [ScoredExample("", "", {}, (loss, 1)) for loss in np.linspace(0.0, 0.002, 20)]
    found = summarize_uncertainty({"tuned": [(Loss(), scored)]})["intervals"]["tuned"]
    assert found["eval.loss"]["high"] == pytest.approx(0.162, abs=1e-3)
    assert found["eval.perplexity"]["high"] == pytest.approx(math.exp(found["eval.loss"]["high"]))


@pytest.mark.parametrize(
    ("base", "tuned", "expected"),
    [(0, 1, (0.6777, 1.0)), (1, 0, (-1.0, -0.6777)), (1, 1, (-0.1611, 0.1611)), (0, 0, (-0.1611, 0.1611))],
)
def test_rows_that_all_agree_get_tangos_score_interval(base, tuned, expected):
    targets = {"base": matches(*[base] * 20), "tuned": matches(*[tuned] * 20)}
    found = compute_deltas(targets)["tuned"]["eval.exact_match"]
    assert (found.low, found.high) == pytest.approx(expected, abs=1e-4)


def test_one_miss_does_not_raise_the_lower_bound():
    def find_low(*tuned):
        targets = {"base": matches(*[0] * 20), "tuned": matches(*tuned)}
        return compute_deltas(targets)["tuned"]["eval.exact_match"].low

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


@pytest.mark.parametrize(("num_rows", "low"), [(20, -0.07724), (100, 0.05931)])
def test_pairing_removes_variance_between_examples(num_rows, low):
    """However much the examples differ, only the missed rows, which may fail outright, put a steady gain in doubt."""
    hard = [0.0, 0.9] * (num_rows // 2)
    targets = {"base": matches(*hard), "tuned": matches(*[one + 0.1 for one in hard])}
    assert compute_deltas(targets)["tuned"]["eval.exact_match"].low == pytest.approx(low, abs=1e-4)


def test_losses_are_token_weighted_in_every_resample():
    def sums(*pairs):
        return [(Loss(), [ScoredExample("", "", {}, pair) for pair in pairs])]

    found = compute_deltas({"base": sums((9.0, 3), (1.0, 1)), "tuned": sums((6.0, 3), (1.0, 1))})["tuned"]
    assert found["eval.loss"].delta == pytest.approx(7 / 4 - 10 / 4)
    assert (found["eval.loss"].low, found["eval.loss"].high) == (pytest.approx(-1.0), pytest.approx(0.0))
    assert found["eval.perplexity"].delta == pytest.approx(math.exp(7 / 4) - math.exp(10 / 4))


def test_corpus_metric_is_recomputed_per_resample():
    targets = {label: evidence(MacroF1(), answers) for label, answers in ANSWERS.items()}
    found = compute_deltas(targets)["tuned"]["eval.macro_f1"]
    assert found.delta == pytest.approx(2 / 5 - 1 / 5) and found.low <= found.delta <= found.high


def test_reference_is_base_or_the_first_target():
    assert (reference_label(["a", "base"]), reference_label(["b", "a"])) == ("base", "b")
    found = compute_deltas({"a": matches(1, 1), "base": matches(1, 0), "c": matches(0, 0)})
    assert {label: one["eval.exact_match"].delta for label, one in found.items()} == {"a": 0.5, "c": -0.5}


def test_single_target_has_no_deltas():
    assert compute_deltas({"base": matches(1.0)}) == {}
