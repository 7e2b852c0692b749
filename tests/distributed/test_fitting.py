"""Context parallelism, hybrid sharding, sharded QLoRA and activation offloading give one rank's curve."""

from __future__ import annotations

import copy
import json

import pytest
import torch
import torch.distributed as dist
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.components.sharding._context_parallel import enable_context_parallel
from lmray.models.architectures import list_model_types
from lmray.models.kernels.lm_loss import supervised_loss
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from tests.distributed.test_equivalences import CHANGES, assert_same
from tests.support.matrix import ADAPTERS
from tests.support.ranks import run_ranks, train_ranks

OFFLOADED = {"train__gradient_checkpointing": True, "train__activation_offloading": True}
SPLIT = {"name": "auto", "context_parallel": 2}


@pytest.fixture
def job(matrix_model, tiny_data, tmp_path):
    """A job of 8 rows a step on `groups` data-parallel groups."""

    def make(name: str, adapter: str, *, workers: int = 1, groups: int = 1, data=tiny_data, **changes):
        rows = {"train__per_device_train_batch_size": 2, "train__gradient_accumulation_steps": 4 // groups}
        changes = {**CHANGES, **ADAPTERS[adapter], **rows, "resources__workers": workers, **changes}
        return tiny_job(matrix_model(adapter), data, tmp_path / name, **{"sharding": "auto", **changes})

    return make


def run_alone(one, tmp_path):
    result = run_here(one, tmp_path / "scratch")
    assert abs(curve(one)[-1] - curve(one)[0]) > 0.01, "the curve must move, else equality says nothing"
    return result


def test_context_parallelism_matches_one_rank_and_resumes_without_it(job, tmp_path):
    changes = {"data__packing": True, **OFFLOADED}
    alone, both = job("alone", "full", data__packing=True), job("both", "full", workers=2, sharding=SPLIT, **changes)
    expected, found = run_alone(alone, tmp_path), train_ranks(both)
    assert_same(both, alone)
    assert curve(both, "train.tokens") == curve(alone, "train.tokens")
    assert curve(both, "train.grad_norm") == pytest.approx(curve(alone, "train.grad_norm"), rel=1e-5)
    assert found.metrics["base.loss"] == pytest.approx(expected.metrics["base.loss"], abs=1e-5)

    broken = job("broken", "full", workers=2, sharding=SPLIT, **changes)
    assert train_ranks(broken, stop_at=2).status == "stopped"
    again = broken.changed({"sharding.context_parallel": 1, "train.activation_offloading": False})
    train_ranks(again)
    assert_same(again, alone)


@pytest.mark.slow
def test_context_parallelism_matches_for_a_loss_that_is_no_sum_over_tokens(job, tmp_path):
    pairs = [{"chosen": row.pop("completion"), "rejected": "no idea", **row} for row in tiny_rows()]
    changes = {"method": "dpo", "data": write_jsonl(tmp_path / "pairs.jsonl", pairs)}
    alone, both = job("alone", "lora", **changes), job("both", "lora", workers=2, sharding=SPLIT, **changes)
    run_alone(alone, tmp_path), train_ranks(both)
    assert_same(both, alone)


@pytest.mark.slow
@pytest.mark.parametrize(("adapter", "context_parallel"), [("full", 1), ("qlora", 2)])
def test_hybrid_sharding_matches_one_rank_and_resumes_without_it(job, tmp_path, adapter, context_parallel):
    sharding = {"name": "fsdp2", "dp_shard_size": 2, "context_parallel": context_parallel}
    changes = {"train__per_device_train_batch_size": 1, "resources__async_checkpoints": True}
    alone = job("alone", adapter)
    four = job("four", adapter, workers=4, sharding=sharding, **changes)
    four = four.changed({"train.gradient_accumulation_steps": 2 * context_parallel})
    run_alone(alone, tmp_path)
    assert train_ranks(four, stop_at=1).status == train_ranks(four, stop_at=2).status == "stopped"
    again = four.changed({"resources.workers": 2, "sharding.dp_shard_size": None})
    train_ranks(again)
    assert json.loads((run_folder(again) / "plan.json").read_text())["rows_per_step"] == 8
    assert_same(again, alone)


def _compare_architectures(rank: int) -> dict[str, float]:
    """Two packed examples of an odd total length, with grouped keys and a window shorter than they are."""
    dist.init_process_group("gloo")
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "vocab_size": 64, "head_dim": 8}
    sizes |= {"num_attention_heads": 4, "num_key_value_heads": 2, "pad_token_id": 0, "sliding_window": 4}
    experts = {"num_experts": 2, "num_local_experts": 2, "num_experts_per_tok": 1, "moe_intermediate_size": 8}
    differences = {}
    for kind in list_model_types("context_parallel"):
        torch.manual_seed(0)
        whole = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **sizes, **experts))
        split, ids = copy.deepcopy(whole), torch.randint(1, 64, (1, 17))
        enable_context_parallel(split, dist.group.WORLD)
        inputs = {"input_ids": ids, "position_ids": torch.cat([torch.arange(6), torch.arange(11)])[None]}
        expected, found = (supervised_loss(model, inputs, ids) for model in (whole, split))
        expected.backward(), (found / 2).backward()
        errors = [abs(float(found.detach() / expected.detach()) - 1)]
        for one, other in zip(whole.parameters(), split.parameters(), strict=True):
            dist.all_reduce(other.grad)
            errors.append(float((one.grad - other.grad).abs().max() / one.grad.abs().max().clamp(min=1e-2)))
        differences[kind] = max(errors)
    dist.destroy_process_group()
    return differences


def test_context_parallelism_has_the_gradients_of_every_listed_architecture():
    for differences in run_ranks(2, _compare_architectures, pool="pytorch"):
        assert len(differences) > 10 and {kind: error for kind, error in differences.items() if error > 1e-5} == {}
