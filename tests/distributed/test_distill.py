"""Distillation and SFT's KL penalty on two ranks, stopped and resumed, match the uninterrupted loss curve of one."""

from __future__ import annotations

import shutil

import pytest

from lmray.config.places import cache_root
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.tiny import tiny_model_folder
from tests.support.matrix import sharding
from tests.support.pruned import TINY_ATP
from tests.support.ranks import train_ranks

METHODS = {
    "full": {"name": "distill", "divergence": "jsd"},
    "top_k": {"name": "distill", "divergence": "reverse_kl", "top_k": 5},
    "on_policy": {"name": "distill", "on_policy": {"num_prompts": 5, "max_completion_length": 6}},
    "kl_to_base": {"name": "sft", "kl_to_base": 0.5},
    "pruning": {**TINY_ATP, "distill": 0.5},
}
SLOW = [("full", "fsdp2"), ("kl_to_base", "fsdp2"), ("kl_to_base", "ddp"), ("on_policy", "ddp"), ("top_k", "zero 3")]
SLOW += [("kl_to_base", "zero 3"), ("pruning", "fsdp2")]


@pytest.mark.parametrize(
    ("method", "strategy"), [("top_k", "ddp"), *(pytest.param(*case, marks=pytest.mark.slow) for case in SLOW)]
)
def test_two_resumed_ranks_match_one(tiny_model, tiny_data, tmp_path, method, strategy):
    teacher = {"source": str(tiny_model_folder(tmp_path / "teacher", seed=1, hidden_size=64, vocab_size=272))}
    settings = {"method": METHODS[method] | ({"teacher": teacher} if METHODS[method]["name"] == "distill" else {})}
    settings |= {"data__packing": method == "full", "adapter": "full" if method == "full" else "lora"}
    settings |= {"train__max_steps": 5, "train__learning_rate": 1e-3}
    alone = tiny_job(tiny_model, tiny_data, tmp_path / "store", name="alone", **settings)
    workers = {"resources.workers": 2, "train.per_device_train_batch_size": 2}
    shared = alone.changed({"name": "shared", "sharding": sharding(strategy, tmp_path), **workers})
    run_here(alone, tmp_path / "scratch")
    shutil.rmtree(cache_root() / "teachers", ignore_errors=True)
    assert train_ranks(shared, stop_at=2).status == "stopped"
    train_ranks(shared)
    for name in ("train.loss", "train.grad_norm", "eval.rollout_loss" if method == "on_policy" else "eval.loss"):
        assert curve(shared, name) == pytest.approx(curve(alone, name), rel=1e-4) and any(curve(alone, name))
