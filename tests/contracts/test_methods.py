"""Contract of every method: losses are additive sums, and counts are known before the forward pass."""

from __future__ import annotations

import numpy as np
import pytest

from lmray.adapters.lora import Lora
from lmray.components import METHODS
from lmray.data.batching.batch import collate
from lmray.data.tokenization.tokenize import TokenizedExample
from lmray.models.loading.load import load_model
from lmray.rewards.length import Length
from lmray.sharding.single import Single
from lmray.train.policy import Policy
from lmray.train.teacher import Teacher

EXTRAS = {"advantage": np.ones(1, np.float32), "sampler_logprobs": np.full(5, -3.0, np.float32)}
"""The extras of a rollout."""
ROWS = [
    tuple(TokenizedExample([*range(one, one + 6)], [*range(one, one + 6)], extras=EXTRAS) for one in (at, at + 9))
    for at in (10, 40, 80)
]
"""Two examples per row: a pair, for the preference methods."""
SETTINGS = {name: {"rewards": (Length(short=1, long=2),)} for name in ("grpo", "raft")}
SETTINGS["distill"] = {"teacher": {"source": "any"}}


@pytest.fixture(params=METHODS.names())
def method(request):
    return METHODS.load(request.param)(**SETTINGS.get(request.param, {}))


def test_micro_batch_losses_sum_to_the_batch_loss(method, tiny_model):
    objective, config = method.objective(), method.teacher_config
    teacher = config and Teacher(load_model(tiny_model, "float32"), config, num_tokens=259)
    model = Lora().attach(load_model(tiny_model, "float32").requires_grad_(False), seed=0)
    policy = Policy(Single().parallelize(model, lambda _: None, "cpu"), objective, max_grad_norm=1.0, teacher=teacher)
    whole, *parts = (collate(rows, pad_token_id=0) for rows in (ROWS, ROWS[:1], ROWS[1:]))
    total = sum(objective.loss(policy, part).item() for part in parts)
    assert objective.loss(policy, whole).item() == pytest.approx(total, rel=1e-5)
    assert objective.count(whole) == sum(objective.count(part) for part in parts) > 0
    assert objective.loss(policy, whole).requires_grad
