"""Preference training and online RL on two ranks match the loss curve of one."""

from __future__ import annotations

import pytest

from lmray.errors import ConfigError
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.program import read_finished_result
from tests.support.ranks import train_ranks

OWN = {"rewards": [{"name": "regex", "pattern": "[aeiou0-4]"}], "num_prompts": 5, "num_generations": 4}
METHODS = {
    "dpo": "dpo",
    "reward": "reward",
    "kto": "kto",
    "grpo": {"name": "grpo", "max_completion_length": 6, "num_iterations": 2, "beta": 0.05, **OWN},
    "raft": {"name": "raft", "max_completion_length": 6, **OWN},
}


@pytest.fixture
def job(tiny_model, tmp_path):
    def make(name: str, method: str, workers: int, **changes):
        rows = [{"prompt": f"say {word} {at}", "topic": f"t{at % 4}"} for at in range(9) for word in ("red", "blue")]
        for at, row in enumerate(rows):
            if method in ("dpo", "reward"):
                row |= {"chosen": f"red {at}", "rejected": "no"}
            else:
                row |= {"completion": f"red {at}"} | ({"label": at % 3 > 0} if method == "kto" else {})
        data = write_jsonl(tmp_path / f"{method}.jsonl", rows)
        size = {"train__per_device_train_batch_size": 4 // workers, "resources__workers": workers}
        settings = {"method": METHODS[method], "sharding": "auto", "train__eval_steps": 3, **size, **changes}
        return tiny_job(tiny_model, data, tmp_path / "store", name=name, **settings)

    return make


@pytest.mark.parametrize(
    "method", [pytest.param(one, marks=[pytest.mark.slow] if one in ("reward", "raft") else []) for one in METHODS]
)
def test_two_ranks_match_one(job, tmp_path, method):
    alone, shared = job("alone", method, 1), job("shared", method, 2)
    run_here(alone, tmp_path / "scratch")
    train_ranks(shared)
    judged = "eval.reward" if method in ("grpo", "raft") else "eval.preference_loss"
    for name in ("train.loss", judged):
        assert curve(shared, name) == pytest.approx(curve(alone, name), abs=1e-4) and any(curve(alone, name))
    if method in ("grpo", "raft"):
        first, other = (
            (run_folder(one) / "rounds" / "0001.jsonl").read_text(encoding="utf-8") for one in (alone, shared)
        )
        assert first == other, "the rollouts do not depend on the rank that samples them"


@pytest.mark.slow
def test_preference_training_with_sharded_weights(job, tmp_path):
    for method in ("dpo", "reward"):
        alone, shared = job(f"{method}-1", method, 1), job(f"{method}-2", method, 2, sharding="fsdp2")
        run_here(alone, tmp_path / "scratch")
        train_ranks(shared)
        assert curve(shared) == pytest.approx(curve(alone), abs=1e-4)


@pytest.mark.slow
def test_online_rl_with_sharded_optimizer_state(job, tmp_path):
    alone, shared = job("alone", "grpo", 1), job("shared", "grpo", 2, sharding={"name": "deepspeed", "stage": 1})
    run_here(alone, tmp_path / "scratch")
    train_ranks(shared)
    assert curve(shared) == pytest.approx(curve(alone), abs=1e-3)


def test_setups_that_cannot_sample_are_rejected(job):
    with pytest.raises(ConfigError, match="`fsdp2` shards the weights, but `grpo`"):
        make_plan(job("one", "grpo", 2, sharding="fsdp2"))
    with pytest.raises(ConfigError, match="not supported with `prompt_tuning`"):
        make_plan(job("two", "raft", 1, adapter="prompt_tuning"))


@pytest.mark.slow
@pytest.mark.parametrize("sharding", ["ddp", "fsdp2"])
def test_shared_prefixes_and_cached_references_on_two_ranks(job, tmp_path, sharding):
    """Step 5 has a new pair for one rank only, and step 6 none."""
    settings = {"train__gradient_checkpointing": True, "data__eval__split": 0.05, "data__eval__by": None}
    alone = job("alone", "dpo", 1, train__prefix_sharing="off", **settings)
    shared = job("shared", "dpo", 2, train__prefix_sharing="on", sharding=sharding, **settings)
    assert make_plan(shared).data.rows % 4 == 1
    run_here(alone, tmp_path / "scratch")
    train_ranks(shared)
    for name in ("train.loss", "train.grad_norm", "eval.preference_loss"):
        assert curve(shared, name) == pytest.approx(curve(alone, name), abs=1e-5, rel=1e-5), name


@pytest.mark.slow
@pytest.mark.parametrize(("method", "sharding"), [("kto", "fsdp2"), ("grpo", "ddp")])
def test_rank_0_validates_a_merged_result_alone(job, method, sharding):
    shared = job("shared", method, 2, sharding=sharding, output={"artifact": "tuned", "quantize": "merged"})
    train_ranks(shared)
    metric = shared.method.objective().metric_for_best
    assert read_finished_result(run_folder(shared)).metrics[metric] == pytest.approx(
        curve(shared, metric)[-1], abs=1e-4
    )


@pytest.mark.slow
@pytest.mark.parametrize("sharding", ["ddp", {"name": "deepspeed", "stage": 2}], ids=["ddp", "deepspeed"])
def test_rounds_of_equal_rewards_are_skipped_on_all_ranks(job, tmp_path, sharding):
    settings = {"method__num_prompts": 1, "method__num_generations": 2, "train__max_steps": 10}
    settings["method__rewards"] = [{"name": "regex", "pattern": "[a-zA-Z]"}]
    alone = job("alone", "raft", 1, **settings)
    shared = job("shared", "raft", 2, sharding=sharding, **settings)
    run_here(alone, tmp_path / "scratch")
    train_ranks(shared)
    assert any(curve(alone)) and not all(curve(alone))
    assert curve(shared) == pytest.approx(curve(alone), abs=1e-3)
