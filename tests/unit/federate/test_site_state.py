"""The learning rate of a site's run that starts in a later round."""

from types import SimpleNamespace

import pytest

from lmray.federate.messages import PLANNED_KEYS
from lmray.federate.program import make_train_request
from lmray.federate.record import SiteState
from lmray.job import TrainArgs


@pytest.mark.parametrize("warmup", [{"warmup_steps": 10}, {"warmup_ratio": 0.5}])
def test_it_starts_at_the_warmups_rate_and_sends_only_the_key_that_the_job_uses(warmup):
    train = TrainArgs(learning_rate=1.0, **warmup)
    job = SimpleNamespace(job=SimpleNamespace(train=train), local_steps=5, steps=20, rounds=4)
    plan = SimpleNamespace(rate=1.0, steps=5, seed_offset=0, to_overrides=dict)
    changes = make_train_request(job, SiteState(), plan, 2, b"").changes
    assert changes["train.learning_rate"] == pytest.approx(0.6) and changes.keys() <= PLANNED_KEYS
    assert {key: value for key, value in changes.items() if "warmup" in key} == {f"train.{key}": 0 for key in warmup}
