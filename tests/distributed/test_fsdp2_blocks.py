"""A sharded block computes as on one worker, also where FSDP2's defaults would have it differ."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.components.sharding.fsdp2 import Fsdp2
from lmray.models.precision import mixed_precision
from tests.support.ranks import run_ranks


class Routed(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.experts = torch.nn.ModuleList(torch.nn.Linear(2, 2, bias=False) for _ in range(2))

    def forward(self, x, index):
        return self.experts[index](x)


class Mixture(torch.nn.Module):
    _no_split_modules = ("Routed",)

    def __init__(self):
        super().__init__()
        self.block = Routed()

    def forward(self, x, index):
        return self.block(x, index).sum()


def _shard(model, dtype="float32"):
    return Fsdp2().parallelize(model, lambda sharded: torch.optim.SGD(sharded.parameters()), "cpu", dtype=dtype)


def _route_to_own_expert(rank: int) -> list:
    dist.init_process_group("gloo")
    model = Mixture()
    _shard(model).backward(model(torch.full((1, 2), rank + 1.0), rank), last=True)
    gradients = [weight.grad for weight in model.parameters() if weight.grad is not None]
    own_rows = [gradient.to_local().tolist() for gradient in gradients]
    dist.destroy_process_group()
    return own_rows


@pytest.mark.skipif(not hasattr(FSDPModule, "set_reduce_scatter_unused_params"), reason="lmray refuses such a model")
def test_ranks_that_route_to_different_experts_do_not_mix_their_gradients():
    assert run_ranks(2, _route_to_own_expert, pool="pytorch") == [[[[1.0, 1.0]], [[2.0, 2.0]]]] * 2


def _compare_logits(rank: int) -> float:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = AutoConfig.for_model("olmo2", vocab_size=64, pad_token_id=None, eos_token_id=1, **sizes)
    model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)

    def compute_logits():
        with mixed_precision(model):
            return model(input_ids=torch.arange(40)[None], use_cache=False).logits

    whole = compute_logits()
    _shard(model, "bfloat16")
    difference = (compute_logits() - whole).abs().max().item()
    dist.destroy_process_group()
    return difference


def test_float32_angles_of_rope_are_not_rounded_on_the_way_into_a_block():
    assert run_ranks(2, _compare_logits, pool="pytorch") == [0.0, 0.0]
