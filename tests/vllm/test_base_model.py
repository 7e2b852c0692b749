"""An adapter on a base model, trained and served by generated jobs, ends its turns on a real vLLM."""

from __future__ import annotations

import pytest

from tests.e2e.test_real_base_model import assert_answers_stop, tune_base_model
from tests.unit.teams.endpoints import serve_here
from tests.unit.teams.queues import FakeQueue
from tests.vllm.program import make_engine

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def test_sampled_answers_stop_after_one_sentence(tmp_path):
    engine = make_engine(max_batch_size=8, max_length=256, max_lora_rank=16)
    job = tune_base_model(tmp_path).changed({"engine": engine})
    with serve_here(job, FakeQueue(), follows=True) as endpoint:
        assert_answers_stop(endpoint.client())
