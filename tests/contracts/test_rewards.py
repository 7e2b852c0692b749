"""Contract of all rewards: one finite number per completion, in order, whatever the text."""

from __future__ import annotations

import math

import pytest

from lmray.components import REWARDS
from lmray.data.base import Example
from lmray.rewards.base import RewardInput

SETTINGS = {
    "endpoint": None,  # needs a server
    "json_schema": {"json_schema": {"type": "object"}},
    "judge": None,  # needs a server or a model
    "length": {"short": 2, "long": 4},
    "model": None,  # needs a model
    "python": {"function": "tests.unit.rewards.functions:number_of_words"},
    "regex": {"pattern": "red"},
}
ODD = ["", "red", '{"red": 1}', "\ud83d" + "\ude00", "[" * 5000, "\x00", "赤" * 400, "null", "NaN", "{" * 3]


@pytest.mark.parametrize("name", [name for name in REWARDS.names() if SETTINGS.get(name, {}) is not None])
def test_every_completion_gets_a_finite_reward_in_order(name):
    reward = REWARDS.load(name)(**SETTINGS.get(name, {}))
    reward.check(storage=None)
    score = reward.make_scorer(storage=None, device="cpu")
    turns = ({"role": "user", "content": "which?"}, {"role": "assistant", "content": ODD[2]})
    completions = [RewardInput(Example(turns, "data:1"), text, len(text)) for text in ODD]
    rewards = list(score(completions))
    assert len(rewards) == len(completions) and all(map(math.isfinite, rewards))
    assert list(score(completions[::-1])) == rewards[::-1] and list(score([])) == []
    assert len({*rewards}) > 1, "all completions got the same reward"
