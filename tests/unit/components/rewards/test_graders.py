"""The rewards `string_check` and `text_similarity`, and their templates."""

from __future__ import annotations

import math

import pytest
from pydantic import ValidationError

from lmray.components.rewards.base import RewardInput
from lmray.components.rewards.string_check import StringCheck
from lmray.components.rewards.text_similarity import TextSimilarity
from lmray.data.base import Example
from lmray.errors import DataError


def score(reward, text: str, **columns) -> float:
    return reward.score(RewardInput(Example((), "rows.jsonl:3", columns), text, 1))


def test_operations_compare_plain_text():
    texts = (" Paris\n", "in Paris", "PARIS", "Rome", "<think>Rome</think>Paris")
    expected = {"eq": "10001", "ne": "01110", "like": "11001", "ilike": "11101"}
    for operation, digits in expected.items():
        reward = StringCheck(reference="{{item.city}}", operation=operation)
        assert "".join(str(int(score(reward, text, city="Paris"))) for text in texts) == digits, operation
    assert [score(StringCheck(reference=text, operation="like"), "abc") for text in (".*", "a%", "a_c")] == [0, 0, 0]


def test_variables_only_look_up_json():
    reward = StringCheck(input="{{ sample.output_json.a[1] }}!", reference="{{ item.my column.list[0] }}!")
    row = {"my column": {"list": [7]}}
    texts = ('{"a": [0, 7]}', '{"a": [7]}', '{"a": "07"}', "seven", "[" * 5000)
    assert [score(reward, text, **row) for text in texts] == [1, 0, 0, 0, 0] and reward.columns == ["my column"]
    assert score(StringCheck(input="{{ sample.output_json.a }}", reference="x", operation="ne"), "no JSON") == 0
    assert score(StringCheck(reference="{{ item.a }}"), "{{ item.a }}", a="secret") == 0, "not expanded again"
    with pytest.raises(DataError, match=r"rows\.jsonl:3: has no `item\.a\.__class__`"):
        StringCheck(reference="{{ item.a.__class__ }}").check_examples([Example((), "rows.jsonl:3", {"a": "x"})])


@pytest.mark.parametrize("template", ["{{ 7*7 }}", "{{ item }}", "{{ item.a | upper }}", "{% if x %}", "{{ item.a"])
def test_anything_but_a_variable_is_refused(template):
    with pytest.raises(ValidationError, match="variable"):
        StringCheck(reference=template)


def test_similarities_match_their_definitions():
    """Of `a b c d x` and `a b c d e f`, 4 words, 3 bigrams, 2 trigrams and one 4-gram match."""
    expected = {f"rouge_{n}": 2 * (5 - n) / ((6 - n) + (7 - n)) for n in range(1, 6)}
    expected |= {"rouge_l": 2 * 4 / 11, "gleu": 10 / 18, "fuzzy_match": 2 * 8 / (9 + 11)}
    expected["bleu"] = math.exp(1 - 6 / 5) * (4 / 5 * 3 / 4 * 2 / 3 * 1 / 2) ** 0.25
    for metric, value in expected.items():
        reward = TextSimilarity(reference="a b c d e f", evaluation_metric=metric)
        assert [score(reward, text) for text in ("a b c d x", "a b c d e f", "")] == pytest.approx([value, 1, 0]), (
            metric
        )
        assert (
            score(TextSimilarity(reference="今日は良い天気です", evaluation_metric=metric), "今日は良い天気です") == 1
        )
