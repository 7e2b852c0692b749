"""GRPO on two Ray nodes, one that trains and one that samples with a real vLLM."""

from __future__ import annotations

from pathlib import Path
from statistics import mean

import pytest
import torch
from transformers import LlamaForCausalLM

from lmray.on_ray.train.driver import train
from lmray.testing.jobs import curve, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_config, tiny_tokenizer
from tests.unit.inference.episodes import drawers
from tests.vllm.program import make_engine

pytestmark = [pytest.mark.slow, pytest.mark.timeout(580)]

NUM_ROUNDS, STEPS_PER_ROUND = 10, 2


def save_model(folder: Path) -> Path:
    """A random model with small weights, which an adapter steers easily. vLLM's CPU attention needs heads of 32."""
    sizes = {"hidden_size": 64, "num_attention_heads": 2, "num_key_value_heads": 2}
    model = LlamaForCausalLM(tiny_config(**sizes, tie_word_embeddings=False, initializer_range=0.05))
    torch.nn.init.normal_(model.lm_head.weight, std=0.2)
    model.save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return folder


def make_job(folder: Path, *, max_staleness: int, **changes):
    """Rewards a completion with a vowel or a small digit."""
    model = save_model(folder / "model")
    engine = make_engine(max_loras=1)
    method = {"name": "grpo", "num_prompts": 8, "num_generations": 4, "max_completion_length": 6, "engine": engine}
    method |= {
        "rewards": [{"name": "regex", "pattern": "[aeiou0-4]"}],
        "max_staleness": max_staleness,
    }
    settings = {"train__max_steps": NUM_ROUNDS * STEPS_PER_ROUND, "train__per_device_train_batch_size": 16}
    settings |= {"train__learning_rate": 0.01, "train__lr_scheduler_type": "constant", "train__save_steps": 5}
    settings |= {"resources": {"workers": 1, "rollout_workers": 1, "cpus_per_worker": 1}}
    data = write_jsonl(folder / "rows.jsonl", tiny_rows(48))
    return tiny_job(model, data, folder / "store", method=method, **settings | changes)


@pytest.mark.parametrize("max_staleness", [1, 0], ids=["asynchronous", "synchronous"])
def test_grpo_raises_the_reward(ray_cluster, tmp_path, max_staleness, record_property):
    job = make_job(tmp_path, max_staleness=max_staleness)
    metrics = train(job, progress=False).metrics
    rewards, in_flight = curve(job, "train.reward"), curve(job, "train.rollouts_in_flight")
    first_mismatch, *mismatches = curve(job, "train.sampling_logp_difference")
    record_property("rewards", rewards)
    assert mean(rewards[-3:]) > mean(rewards[:2]) + 0.2
    assert metrics["eval.reward"] > metrics["base.reward"] + 0.2
    assert curve(job, "train.staleness") == [0] + [max_staleness * STEPS_PER_ROUND] * (NUM_ROUNDS - 1)
    assert first_mismatch < 1e-4
    if max_staleness:
        assert any(in_flight), "no step ended while vLLM was sampling"
        assert mean(mismatches) > 1e-2, "vLLM did not sample with older weights"
    else:
        assert not any(in_flight)
        assert max(mismatches) < 1e-4, "vLLM did not sample with the trainer's weights"


def test_episodes_run_a_round_ahead(ray_cluster, tmp_path):
    model = drawers.save_warm_model(tmp_path / "model", steps=300, num_attention_heads=2, num_key_value_heads=2)
    settings = {"method__engine": make_engine(max_loras=1), "method__max_staleness": 1, "train__max_steps": 8}
    settings |= {"resources__rollout_workers": 1}
    job = drawers.make_job(model, tmp_path, "episodes", **settings)
    assert train(job, progress=False).status == "succeeded"

    first_mismatch, *mismatches = curve(job, "train.sampling_logp_difference")
    assert first_mismatch < 1e-4 < mean(mismatches), "every turn is trained in the context that vLLM sampled it in"
    assert curve(job, "train.staleness") == [0, 2, 2, 2] and not any(curve(job, "train.episodes_broken"))
    assert mean(curve(job, "train.turns")) > 1.8 and mean(curve(job, "train.reward")) > 0.3
