"""The check of `grouped_mm` for experts without tokens, with a kernel that has the reported fault."""

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.models.kernels import empty_experts
from lmray.models.kernels.empty_experts import guard_empty_experts, zeroes_empty_groups


def test_the_check_finds_a_gradient_of_an_empty_group(monkeypatch):
    assert zeroes_empty_groups("cpu", widths=(16, 8))

    grouped_mm = torch._grouped_mm
    monkeypatch.setattr(torch, "_grouped_mm", lambda x, weight, offs: grouped_mm(x, weight, offs) + weight[4, 0, 0])
    assert not zeroes_empty_groups("cpu", widths=(16, 8))


@pytest.mark.parametrize(
    ("capability", "passes", "falls_back"), [((10, 0), False, True), ((10, 0), True, False), ((9, 0), False, False)]
)
def test_experts_run_one_by_one_on_a_blackwell_that_fails(monkeypatch, capability, passes, falls_back):
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model("qwen3_moe", num_hidden_layers=1))
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    monkeypatch.setattr(empty_experts, "zeroes_empty_groups", lambda _: passes)

    guard_empty_experts(model, "cuda:0")

    assert (model.model.layers[0].mlp.experts.config._experts_implementation == "eager") == falls_back
