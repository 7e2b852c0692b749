"""Rollouts from a separate sampler: on Ray a worker of its own, here this process."""

from __future__ import annotations

import pytest

from lmray.context import LocalContext
from lmray.errors import ConfigError
from lmray.inference.engines.base import SamplingParams
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.planning.plan import make_plan
from lmray.train.rollouts.worker import RolloutSampler, split_requests


def test_separate_sampler_gives_the_same_losses(tiny_model, tiny_data, tmp_path, monkeypatch):
    reward = {"name": "regex", "pattern": "[aeiou01234]"}
    method = {"name": "grpo", "num_prompts": 4, "num_generations": 4, "max_completion_length": 6, "rewards": [reward]}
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


@pytest.mark.parametrize(("num_workers", "sizes"), [(1, [20]), (2, [8, 12]), (3, [4, 8, 8]), (7, [4] * 5)])
def test_a_prompts_completions_go_to_one_worker(num_workers, sizes):
    requests = [((prompt,), SamplingParams(8, seed=seed), ()) for prompt in range(5) for seed in range(4)]
    parts = split_requests(requests, num_workers)
    assert [len(part) for part in parts] == sizes
    assert [request for part in parts for request in part] == requests


def test_prompts_that_differ_only_in_their_images_are_spread():
    requests = [((1,), SamplingParams(8), (image,)) for image in "aabb"]
    assert split_requests(requests, 2) == [requests[:2], requests[2:]]


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"adapter__r": 16, "method__engine__max_lora_rank": 8}, r"max_lora_rank.* 8.* rank 16"),
        ({"method__engine__max_adapters": 0}, r"(?s)method\.engine.*max_adapters"),
        ({"model__rope_scaling": {"rope_type": "yarn", "factor": 2}}, r"`vllm`.*rope_scaling"),
        (
            {"sharding": {"name": "fsdp2", "context_parallel": 2}, "resources__workers": 2, "method__engine": "native"},
            r"context_parallel.*`raft`",
        ),
    ],
)
def test_plan_refuses_what_rollout_workers_cannot_sample(tiny_model, tiny_data, tmp_path, changes, problem):
    method = {"name": "raft", "rewards": [{"name": "regex", "pattern": "a"}], "engine": {"name": "vllm"}}
    job = tiny_job(tiny_model, tiny_data, tmp_path, method=method, resources__rollout_workers=1, **changes)
    with pytest.raises(ConfigError, match=problem):
        make_plan(job)
