"""Rollouts from a separate sampler: on Ray a worker of its own, here this process."""

from __future__ import annotations

import pytest

from lmray.context import LocalContext
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.rollouts.worker import RolloutSampler


def test_separate_sampler_gives_the_same_losses(tiny_model, tiny_data, tmp_path, monkeypatch):
    reward = {"name": "regex", "pattern": "[aeiou01234]"}
    method = {"name": "grpo", "num_questions": 4, "num_generations": 4, "max_completion_length": 6, "rewards": [reward]}
    changes = {"method": method, "train__per_device_train_batch_size": 8, "resources__cpus_per_worker": 1}
    alone, apart = (tiny_job(tiny_model, tiny_data, tmp_path, name=name, **changes) for name in ("alone", "apart"))
    run_here(alone, tmp_path / "scratch")
    answerer, asked = RolloutSampler(apart, dtype="float32", device="cpu", threads=1), []

    def answering(adapter, questions, progress):
        asked.append(len(questions))
        return answerer.sample(adapter, questions)

    monkeypatch.setattr(LocalContext, "remote_sampler", staticmethod(answering))
    run_here(apart, tmp_path / "scratch")
    answerer.close()
    assert len(asked) > 2
    for name in ("train.loss", "train.reward", "eval.reward"):
        assert curve(apart, name) == pytest.approx(curve(alone, name), abs=1e-4)
