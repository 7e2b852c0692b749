"""Contract of every method: losses are additive sums, and counts are known before the forward pass."""

from __future__ import annotations

import pytest

from lmray.components import METHODS
from lmray.rewards.length import Length
from lmray.testing.contracts import check_method

SETTINGS = {name: {"rewards": (Length(short=1, long=2),)} for name in ("grpo", "raft")}
SETTINGS["distill"] = {"teacher": {"source": "any"}}


@pytest.mark.parametrize("name", METHODS.names())
def test_micro_batch_losses_sum_to_the_batch_loss(name):
    check_method(METHODS.load(name)(**SETTINGS.get(name, {})))
