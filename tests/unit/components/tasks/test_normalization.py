"""Normalization never makes different values equal, and equal ones match."""

from __future__ import annotations

import json

import pytest

from lmray.components.rewards.base import RewardInput
from lmray.components.rewards.exact_match import ExactMatch as ExactMatchReward
from lmray.components.tasks.accuracy import Accuracy
from lmray.components.tasks.base import ScoredExample
from lmray.components.tasks.bleu import Bleu
from lmray.components.tasks.exact_match import ExactMatch
from lmray.components.tasks.f1 import F1
from lmray.components.tasks.json_match import JsonMatch
from lmray.data.base import Example

DIFFERENT = [
    *(("35", other) for other in ("3.5", "-35", "3/5", "3:5", "3,5", "35%", "3-5", ".35")),
    *(("C", other) for other in ("C#", "C++")),
    ("C#", "C++"),
    ("2024-1-12", "2024-11-2"),
    ("1.2.10", "1.2.1"),
    ("007", "7"),
    ("10²", "102"),
    ("x > 1", "x < 1"),
    ("[1, 2)", "(1, 2]"),
    ("vitamin A", "vitamin"),
    ("A-", "A+"),
    ("user_id", "userid"),
    ("1" * 30 + "1", "1" * 30 + "2"),
]
EQUAL = [
    ("3.50", "3.5"),
    ("1,000", "1000.0"),
    ("42.", "+42"),
    ("−0.5", "-.5"),
    ("1e3", "1000"),
    ("$5.00", "$5"),
    ("The Eiffel Tower!", '"eiffel  tower"'),
    ("**(B)**", "b"),
    ("a", "A."),
    ("東京。", "東京"),
    ("４２", "42"),
]


def expecting(answer: str, **more) -> Example:
    return Example(({"role": "user", "content": "?"}, {"role": "assistant", "content": answer}), "rows:1", **more)


@pytest.mark.parametrize(("one", "other"), DIFFERENT)
def test_different_values_do_not_match(one, other):
    assert ExactMatch().score(expecting(one), other)["exact_match"] == 0 and F1().score(expecting(one), other)["f1"] < 1
    assert JsonMatch().score(expecting(json.dumps({"x": one})), json.dumps({"x": other})) == {"json_match": 0}


@pytest.mark.parametrize(("one", "other"), EQUAL)
def test_equal_values_match(one, other):
    assert ExactMatch().score(expecting(one), other) == {"exact_match": 1, "exact_match_strict": 0}


GERMAN = ("4,50 kg", "1.250.000")
ENGLISH = ("4.50 kg", "1,250,000")


@pytest.mark.parametrize(
    ("others", "reference", "right", "wrong"),
    [
        (GERMAN, "12.000 €", ["12000 €", "12.000,00€", "12 000 €"], ["12 €", "12,000 €", "12.0 €"]),
        (GERMAN, "12.000", ["12000"], ["12"]),
        (GERMAN, "1,250 kg", ["1,25 kg"], ["1250 kg", "1.250 kg", "1.25 kg"]),
        (GERMAN, "-0,50", ["−0,5"], ["0,5", "-50"]),
        (ENGLISH, "12.000", ["12"], ["12000", "12,000"]),
        (ENGLISH, "1,00,000", ["100000", "100'000"], ["100 000"]),
        ((), "12.000 €", ["12000 €"], ["12 €"]),
        ((), "12.000", [], ["12", "12.0", "12000"]),
        ((), "12", ["12.0", "12,00", "๑๒"], ["12.000"]),
        ((), "12000 €", ["12.000 €", "12\u202f000 €", "12,000 €"], ["12 €"]),
        ((), "12,000원", ["12000원"], ["12원"]),
        ((*GERMAN, *ENGLISH), "2.399,90", ["2399,9"], ["2.399"]),
        ((*GERMAN, *ENGLISH), "2,399.90", ["2399.9"], ["2,399"]),
        (ENGLISH * 10, "12.000 €", ["12000 €"], ["12 €"]),
        ((*GERMAN * 10, "um 14.30 Uhr"), "12.000", ["12000"], ["12"]),
        (("(3,5)", "[1,2]"), "1,000", ["1000"], ["1"]),
        (("1,2,3", "4,5"), "1,000", ["1000"], ["1"]),
        (("Version 2.1", *["5.000 Stück"] * 4), "12.000 Stück", [], ["12 Stück"]),
        (("1,000", "2,500", "7,250", "items 1,2"), "12,000", ["12000"], ["12"]),
        (("192.168.100.200",), "12,000", ["12000"], ["12"]),
        (("7", "items 1,2"), "12", ["12.0"], ["12,000", "12.000"]),
        (("7", "2.5"), "12", ["12.0"], ["12,000", "12.000"]),
        ((*map(str, range(100)), "1,2", "3,4", "5,6"), "12000", ["12,000"], ["12"]),
        (("3.000 Stück", "am 3.10.", "um 14.30 Uhr"), "12.000 Stück", [], ["12 Stück"]),
        (("am 3.1.", "um 14.30 Uhr", "Version 2.1") * 5, "12.000 Stück", [], ["12 Stück"]),
        ((), "12.000 Stück um 14.30 Uhr", [], ["12 Stück um 14.30 Uhr"]),
        ((), "12,000 of items 1,2", ["12000 of items 1,2"], ["12 of items 1,2"]),
        ((), "12 of items 1,2", [], ["12,000 of items 1,2"]),
        (("0.125", "2.375", "3.500"), "1.250", ["1.25"], ["1250"]),
        (("4,50", "3,20", "0,5"), "12.000", ["12000"], ["12"]),
        ((), "4,50", ["4,5"], ["450"]),
    ],
)
def test_numbers_are_read_as_the_references_write_them(others, reference, right, wrong):
    example = expecting(reference)
    examples = [example, *map(expecting, others)]
    exact_match = ExactMatch().for_examples(examples)
    f1 = F1().for_examples(examples)
    reward = ExactMatchReward().for_examples(examples)

    answers = [*right, *wrong]
    assert [answer for answer in answers if exact_match.score(example, answer)["exact_match"]] == right
    assert [answer for answer in answers if f1.score(example, answer)["f1"] == 1] == right
    assert [answer for answer in answers if reward.score(RewardInput(example, answer, 1))] == right


def test_a_job_may_name_the_decimal_separator():
    example = expecting("1,250")
    task = ExactMatch(decimal_separator=",").for_examples([example, *map(expecting, ENGLISH)])
    assert task.score(example, "1,25")["exact_match"] == 1


def test_leaderboard_normalization_applies_to_accepted_values():
    example = expecting("", accepted={"name": "f", "arguments": {"city": ["New York, NY"]}})
    assert JsonMatch().score(example, '{"name": "f", "arguments": {"city": "new york ny"}}')["json_match"] == 1


def test_labels_keep_their_symbols():
    task = Accuracy(labels=("C", "C#", "C++", "1", "-1", "1.5"))
    answers = {"It is C++.": "C++", "c#, surely": "C#", "C.": "C", "Score: -1.": "-1", "1.5 stars": "1.5", "2.1": None}
    assert {answer: task.extract_label(answer) for answer in answers} == answers


def test_reference_excludes_its_reasoning():
    assert ExactMatch().score(expecting("<think>\nPairs.\n</think>\n\n4"), "4")["exact_match_strict"] == 1


@pytest.mark.parametrize(
    ("text", "tokenize"),
    [("今日は良い天気ですね。", "char"), ("今天天气很好。", "zh"), ("今天 天气 很 好", "13a"), ("yes", "13a")],
)
def test_bleu_selects_its_tokenizer_by_script(text, tokenize):
    task = Bleu().for_examples([example := expecting(text)])
    scored = ScoredExample(text, text, {}, task.statistics(example, text))
    assert task.tokenize == tokenize and task.aggregate([scored]) == {"bleu": pytest.approx(1.0)}
