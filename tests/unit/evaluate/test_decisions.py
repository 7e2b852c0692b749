"""The metrics of decisions, their temperature, and their part of a report."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from scipy.special import log_softmax, softmax
from sklearn.metrics import f1_score, log_loss

from lmray.components.tasks.accuracy import Accuracy
from lmray.components.tasks.decision import Decision
from lmray.data.base import DataRow
from lmray.data.mappings.decision import Decision as DecisionMapping
from lmray.data.question import PosedQuestion, get_fold
from lmray.errors import DataError, DivergenceError
from lmray.evaluate.completions import CompletionRecord, completions_path, read_completions, save_completions
from lmray.evaluate.decisions import calibrate, fit_temperature
from lmray.evaluate.evaluator import check_tasks
from lmray.evaluate.page import describe_threshold, list_coverage, render_decisions
from lmray.testing.contracts import EXAMPLE

LABELS = ("a", "b", "c")
ASKED = PosedQuestion("?", LABELS, ("A", "B", "C"), "?")


def make_examples(expected):
    mapping = DecisionMapping(choices=LABELS)
    rows = [{"text": str(index), "label": LABELS[label]} for index, label in enumerate(expected)]
    return [mapping.to_example(DataRow("a:1", row)) for row in rows]


def draw(count: int):
    """Calibrated logits, and labels drawn from them."""
    generator = np.random.default_rng(0)
    logits = 2 * generator.normal(size=(count, 3))
    return logits, (logits + generator.gumbel(size=logits.shape)).argmax(1)


def test_nan_logits_are_a_divergence_that_may_be_retried():
    with pytest.raises(DivergenceError, match="logits are not finite") as raised:
        calibrate(make_examples([0]), ASKED, [[0.0, np.nan, 0.0]], fits=False)

    assert not raised.value.final


def test_metrics_equal_their_twins():
    logits, expected = draw(200)
    probabilities = softmax(2 * logits, axis=1)
    task = Decision()
    metrics = task.aggregate(
        list(map(task.score_logprobs, make_examples(expected), np.log(probabilities).tolist(), strict=True))
    )

    is_right = logits.argmax(1) == expected
    confidences = probabilities.max(1)
    bins = [(low / 10 <= confidences) & (confidences < (low + 1) / 10) for low in range(10)]
    error = sum(rows.mean() * abs(confidences[rows].mean() - is_right[rows].mean()) for rows in bins if rows.any())
    twins = {"accuracy": is_right.mean(), "calibration_error": error, "log_loss": log_loss(expected, probabilities)}
    assert metrics == pytest.approx(twins | {"macro_f1": f1_score(expected, logits.argmax(1), average="macro")})


@pytest.mark.parametrize("factor", [0.5, 1.0, 3.0])
def test_many_rows_undo_overconfidence_and_underconfidence(factor):
    logits, expected = draw(4000)
    assert fit_temperature(factor * logits, expected) == pytest.approx(factor, rel=0.1)


@pytest.mark.parametrize("num_rows", [10, 24])
def test_few_rows_leave_a_calibrated_model_alone(num_rows):
    logits, expected = draw(40 * num_rows)
    temperatures = list(map(fit_temperature, np.split(logits, 40), np.split(expected, 40), strict=True))
    assert temperatures.count(1.0) >= 38


def test_a_few_right_answers_change_no_confidence_but_a_few_sure_mistakes_do():
    expected = np.arange(18) % 3
    logits = 12 * np.eye(3)[expected]
    assert fit_temperature(logits, expected) == fit_temperature(logits / 4, expected) == 1.0
    assert fit_temperature(logits[:0], expected[:0]) == 1.0

    expected[:3] = (1, 2, 0)
    assert softmax(logits[0] / fit_temperature(logits, expected))[0] == pytest.approx(15 / 18, abs=0.06)


def test_a_right_choice_of_probability_zero_does_not_decide_the_temperature():
    logits, expected = draw(200)
    logits[0, expected[0]] = -np.inf
    assert fit_temperature(3 * logits, expected) == fit_temperature(3 * logits[1:], expected[1:]) > 2


def test_no_row_is_scored_with_a_temperature_that_it_helped_to_fit():
    logits, expected = draw(40)
    logits[0] = 8 * np.eye(3)[expected[0]]  # so sure that another label moves every temperature which sees it
    logits *= 3
    changed = np.array([(expected[0] + 1) % 3, *expected[1:]])
    first, asked = calibrate(make_examples(expected), ASKED, logits.tolist(), fits=True)
    second, _ = calibrate(make_examples(changed), ASKED, logits.tolist(), fits=True)
    is_same = [one == other for one, other in zip(first, second, strict=True)]
    assert is_same == [get_fold(str(index)) == get_fold("0") for index in range(40)]
    assert calibrate(make_examples(expected)[:7], asked, logits[:7].tolist(), fits=False)[0] == first[:7]


def test_few_rows_fit_no_temperature():
    logits, expected = draw(9)
    logprobs, asked = calibrate(make_examples(expected), ASKED, logits.tolist(), fits=True)
    assert asked.calibration is None and np.allclose(logprobs, log_softmax(logits, axis=1))


def test_a_model_with_other_choices_is_read_by_label_and_keeps_its_own():
    asked = replace(ASKED, choices=("c", "x", "a"))
    (logprobs,), _ = calibrate(make_examples([0]), asked, [np.log([0.1, 0.6, 0.3]).tolist()], fits=False)
    assert np.exp(logprobs) == pytest.approx([0.3, 0.0, 0.1, 0.6], abs=1e-9)


def test_a_task_refuses_the_rows_of_the_other_kind():
    with pytest.raises(DataError, match="task `decision` reports accuracy"):
        check_tasks([Accuracy()], make_examples([0]))
    with pytest.raises(DataError, match="mapping `decision`"):
        check_tasks([Decision()], [EXAMPLE])


def test_a_threshold_gives_the_share_answered_and_the_share_right():
    decisions = (("a", 0.95), ("b", 0.9), ("a", 0.9), ("b", 0.5))
    records = [CompletionRecord("", "a", answer, confidence=confidence) for answer, confidence in decisions]
    assert list_coverage(records) == [(0.25, 1.0), (0.75, 2 / 3), (1.0, 0.5)]
    assert "75% of the 4 inputs, with 66.7% right" in describe_threshold(records, 0.9)
    assert "none" in describe_threshold(records, 0.99)


def test_the_report_has_the_error_before_and_after_and_warns_of_texts_without_a_label():
    records = [CompletionRecord("", "a", answer, confidence=0.8, raw_confidence=0.99) for answer in "aaab"]
    page = "".join(render_decisions({"tuned": records}))
    assert page.index(">0.240<") < page.index(">0.050<")
    assert "fits no label" in page


def test_raw_confidences_are_stored_with_their_answers(tmp_path):
    path = completions_path(tmp_path, "v1.2")
    records = [CompletionRecord("", "a", "a", confidence=2 / 3, raw_confidence=0.99)]
    save_completions(records, path)
    assert read_completions(tmp_path) == {"v1.2": records}
    assert list(tmp_path.glob("answers-*")) == [path]

    uncalibrated = [CompletionRecord("", "a", "a", confidence=0.6)]
    save_completions(uncalibrated, path)
    assert read_completions(tmp_path) == {"v1.2": uncalibrated}
