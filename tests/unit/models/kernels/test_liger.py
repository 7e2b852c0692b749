"""Liger's kernels are active only during a step. A fake of the package patches models as the real one does: classes and
functions of the architecture's module, and forward methods of the instance."""

from __future__ import annotations

import sys
from types import MethodType, ModuleType, SimpleNamespace

import pytest
import torch
from transformers import AutoModelForCausalLM, BitNetConfig, LlamaConfig, MixtralConfig, Qwen3Config
from transformers.models.llama import modeling_llama

from lmray.components.adapters.lora import Lora
from lmray.errors import ConfigError
from lmray.models.kernels.liger import LigerKernels, find_unsupported_reason

SHAPE = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
SHAPE |= {"num_attention_heads": 4, "num_key_value_heads": 2}


@pytest.fixture
def package(monkeypatch):
    """A fake `liger_kernel`; `seen` records the requested patches and the kernel calls."""
    seen = SimpleNamespace(with_chat={}, calls=[])

    def norm(self, hidden):
        seen.calls.append("norm")
        return type(self).forward(self, hidden)

    def mlp(self, hidden):
        seen.calls.append("mlp")
        return self.down_proj(torch.nn.functional.silu(self.gate_proj(hidden)) * self.up_proj(hidden))

    plain = modeling_llama.apply_rotary_pos_emb

    def rope(*args, **how):
        seen.calls.append("rope")
        return plain(*args, **how)

    def apply(model, **how):
        seen.with_chat = how
        if model.config.model_type != "llama":
            return
        modeling_llama.apply_rotary_pos_emb, modeling_llama.LlamaMLP = rope, torch.nn.Identity
        for module in model.modules():
            if type(module).__name__ in ("LlamaRMSNorm", "LlamaMLP"):
                forward = norm if type(module).__name__ == "LlamaRMSNorm" else mlp
                module.__dict__ |= {"forward": MethodType(forward, module), "_get_name": lambda: "Liger"}

    for name in ("liger_kernel", "liger_kernel.transformers"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    sys.modules["liger_kernel.transformers"]._apply_liger_kernel_to_instance = apply  # type: ignore[attr-defined]
    return seen


def adapted(config) -> torch.nn.Module:
    torch.manual_seed(0)
    return Lora(r=4).attach(AutoModelForCausalLM.from_config(config).requires_grad_(False), seed=0)


def test_kernels_run_only_within_a_step(package):
    model, ids = adapted(LlamaConfig(**SHAPE)), torch.arange(3, 12)[None]
    code, shown, expected = dict(vars(modeling_llama)), str(model), model(ids).logits
    liger = LigerKernels(model)
    assert package.with_chat == {
        "rope": True,
        "rms_norm": True,
        "swiglu": True,
        "geglu": False,
        "cross_entropy": False,
        "fused_linear_cross_entropy": False,
    }
    assert torch.equal(model(ids).logits, expected) and package.calls == []
    with liger.activate():
        torch.testing.assert_close(model(ids).logits, expected)
    assert sorted(package.calls) == ["mlp"] * 2 + ["norm"] * 5 + ["rope"] * 2
    package.calls.clear()
    assert torch.equal(model(ids).logits, expected) and package.calls == []
    assert vars(modeling_llama) == code and str(model) == shown


def test_package_without_support_for_the_architecture_is_reported(package):
    with pytest.raises(ConfigError, match=r"does not support `qwen3`\n.*pip install -U liger-kernel"):
        LigerKernels(adapted(Qwen3Config(**SHAPE, head_dim=8)))


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (LlamaConfig(**SHAPE), None),
        (Qwen3Config(**SHAPE, head_dim=8), None),
        (LlamaConfig(**SHAPE, hidden_act="relu"), "activation `relu`"),
        (MixtralConfig(**SHAPE, num_local_experts=4), "not verified for `mixtral`"),
        (BitNetConfig(**SHAPE), "not verified for `bitnet`"),
    ],
)
def test_unsupported_model_gives_a_reason_without_the_package(config, reason):
    found = find_unsupported_reason(adapted(config))
    assert found is None if reason is None else reason in (found or "")


@pytest.mark.gpu
@pytest.mark.parametrize("config", [LlamaConfig(**SHAPE), Qwen3Config(**SHAPE, head_dim=8)], ids=["llama", "qwen3"])
def test_liger_steps_match_stock_steps(config):
    pytest.importorskip("liger_kernel", reason="needs liger-kernel: pip install 'lmray[gpu]'")
    if not torch.cuda.is_available():
        pytest.skip("needs a GPU")
    model, ids = adapted(config).cuda(), torch.arange(3, 12, device="cuda")[None]
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.1)
    trained = [one for one in model.parameters() if one.requires_grad]

    def gradients():
        loss = model(ids, labels=ids).loss
        return [loss, *torch.autograd.grad(loss, trained)]

    expected = gradients()
    with LigerKernels(model).activate():
        found = gradients()
    for one, other in zip(found, expected, strict=True):
        torch.testing.assert_close(one, other, atol=1e-4, rtol=1e-4)
