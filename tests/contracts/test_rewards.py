"""Contract of all rewards: one finite number per completion, in order, whatever the text."""

from __future__ import annotations

import pytest

from lmray.component_types import REWARDS
from lmray.testing.contracts import check_reward

SETTINGS = {
    "endpoint": None,  # needs a server
    "json_schema": {"json_schema": {"type": "object"}},
    "judge": None,  # needs a server or a model
    "length": {"short": 2, "long": 4},
    "model": None,  # needs a model
    "python": {"function": "tests.unit.components.rewards.functions:number_of_words"},
    "regex": {"pattern": "red"},
    "string_check": {"reference": "red"},
    "text_similarity": {"reference": "red"},
}


@pytest.mark.parametrize("name", [name for name in REWARDS.names() if SETTINGS.get(name, {}) is not None])
def test_every_completion_gets_a_finite_reward_in_order(name):
    check_reward(REWARDS.load(name)(**SETTINGS.get(name, {})))
