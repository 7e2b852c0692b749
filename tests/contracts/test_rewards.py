"""What every reward keeps to: a finite number for each answer, in their order, whatever they hold."""

from __future__ import annotations

import math

import pytest

from lmray.components import REWARDS
from lmray.data.base import Example
from lmray.rewards.base import Answered

SETTINGS = {
    "endpoint": None,  # needs a server
    "json_schema": {"json_schema": {"type": "object"}},
    "length": {"short": 2, "long": 4},
    "model": None,  # needs a model
    "python": {"function": "tests.unit.rewards.functions:number_of_words"},
    "regex": {"pattern": "red"},
}
ODD = ["", "red", '{"red": 1}', "\ud83d" + "\ude00", "[" * 5000, "\x00", "赤" * 400, "null", "NaN", "{" * 3]


@pytest.mark.parametrize("name", [one for one in REWARDS.names() if SETTINGS.get(one, {}) is not None])
def test_every_answer_gets_a_finite_number_in_its_place(name):
    reward = REWARDS.load(name)(**SETTINGS.get(name, {}))
    reward.check(storage=None)
    score = reward.start(storage=None, device="cpu")
    turns = ({"role": "user", "content": "which?"}, {"role": "assistant", "content": ODD[2]})
    answers = [Answered(Example(turns, "data:1"), text, len(text)) for text in ODD]
    found = list(score(answers))
    assert len(found) == len(answers) and all(map(math.isfinite, found))
    assert list(score(answers[::-1])) == found[::-1] and list(score([])) == []
    assert len({*found}) > 1, "no answer is better than another"
