"""LoRA on routed experts, and the load-balancing loss."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch
from pydantic import ValidationError
from safetensors.torch import load_file, save_file

from lmray.components.adapters.full import Full
from lmray.components.adapters.lora import Lora
from lmray.components.methods._load_balancing import LoadBalancing, compute_load_balancing_loss
from lmray.components.methods.sft import Sft
from lmray.data.batching.batch import Batch
from lmray.errors import ArtifactError, ConfigError
from lmray.models.layers import enable_gradient_checkpointing
from lmray.models.loading.adapter_folder import WEIGHTS, read_adapter_folder
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.merge_in_memory import merge_and_verify
from lmray.models.part_shapes import read_expert_shape
from lmray.train.step.policy import disable_adapter
from tests.unit.components.adapters.parts import IDS, attach, compute_logits, list_trained, load_with_peft, randomize


@pytest.mark.parametrize("name", ["gpt_oss", "mixtral", "qwen2_moe", "gemma4_moe"])
def test_all_linear_adapts_the_experts_and_not_the_router(family, name, tmp_path):
    adapter, folder = Lora(r=2), family(name)
    model = randomize(attach(adapter, folder))
    shape, logits = read_expert_shape(model), compute_logits(model)
    assert (shape.adapted, shape.is_router_trained, shape.top_k) == (shape.base, False, 2)
    with disable_adapter(model):
        assert torch.equal(compute_logits(model), compute_logits(load_model(folder, "float32")))
    adapter.save(model, tmp_path)
    assert torch.equal(compute_logits(load_with_peft(folder, tmp_path)), logits)
    for base in (load_empty_model(folder), model.get_base_model()):
        assert read_adapter_folder(tmp_path, base).config.target_parameters
    torch.testing.assert_close(compute_logits(merge_and_verify(model)), logits, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("targets", ["all-linear", ("gate_proj", "up_proj")])
def test_frozen_experts_stay_frozen_in_plain_peft(family, targets, tmp_path):
    adapter = Lora(target_modules=targets, target_parameters=())
    adapter.save(attach(adapter, family("qwen2_moe")), tmp_path)
    assert not read_expert_shape(load_with_peft(family("qwen2_moe"), tmp_path)).adapted


def test_target_parameters_select_the_router_and_layers(family):
    adapter = Lora(target_modules=(), target_parameters=("router.weight",), layers_to_transform=(1,))
    trained = list_trained(adapter, attach(adapter, family("gpt_oss")))
    assert trained == [f"model.layers.1.mlp.router.lora_{side}.default.weight" for side in "AB"]


def test_an_unknown_parameter_is_refused_with_the_known_ones(family):
    with pytest.raises(ConfigError, match=r"(?s)experts\.up_proj.*mlp\.experts\.gate_up_proj, mlp\.router\.weight"):
        attach(Lora(target_parameters=("experts.up_proj",)), family("gpt_oss"))


@pytest.mark.parametrize("setting", [{"lora_dropout": 0.1}, {"use_dora": True}, {"init_lora_weights": "pissa"}])
def test_settings_that_peft_lacks_for_experts_are_named(family, setting):
    (name,), adapter = setting, Lora(**setting)
    assert name in adapter.frozen_experts_reason
    assert not read_expert_shape(attach(adapter, family("mixtral"))).is_trained
    with pytest.raises(ValidationError, match=name):
        Lora(target_parameters=("experts.down_proj",), **setting)


@pytest.mark.parametrize("adapter", [Lora(), Lora(target_parameters=()), Lora(target_modules=("q_proj",))])
def test_quantized_experts_are_refused(family, adapter):
    model = load_model(family("gpt_oss"), "float32").requires_grad_(False)
    model.model.layers[0].mlp.experts.to(torch.float8_e4m3fn)
    with pytest.raises(ConfigError, match=r"(?s)quantized.*gradient.*dequantize"):
        adapter.attach(model, seed=0)


def test_expert_factors_of_another_shape_are_refused(family, tmp_path):
    Lora(r=8).save(attach(Lora(r=8), family("gpt_oss")), tmp_path)
    tensors, key = load_file(tmp_path / WEIGHTS), "base_model.model.model.layers.0.mlp.experts.lora_A.weight"
    save_file(tensors | {key: tensors[key][:8].clone()}, tmp_path / WEIGHTS)
    with pytest.raises(ArtifactError, match=r"(?s)experts\.lora_A.*\[8, 64\].*\[32, 64\]"):
        read_adapter_folder(tmp_path, load_empty_model(family("gpt_oss")))


def test_the_load_balancing_loss_equals_its_naive_twin():
    logits, mask = [torch.randn(9, 5) * 2 for _ in range(3)], torch.arange(9) % 4 != 3
    rows = [row for layer in logits for row, is_token in zip(layer.double().tolist(), mask, strict=True) if is_token]
    expected = 0.0
    for expert in range(5):
        chosen = sum(row[expert] >= sorted(row)[-2] for row in rows) / len(rows)
        probability = sum(math.exp(row[expert]) / sum(map(math.exp, row)) for row in rows) / len(rows)
        expected += 5 * chosen * probability
    assert float(compute_load_balancing_loss(logits, mask, 2)) == pytest.approx(expected, rel=1e-6)


def make_padded_batch() -> Batch:
    labels = IDS.clone()
    labels[:, 0], labels[1, 7:] = -100, -100
    return Batch(IDS, torch.arange(12).expand(2, 12), labels, num_supervised=17, num_tokens=19, lengths=((12,), (7,)))


@pytest.mark.parametrize(("name", "checkpointed"), [("mixtral", False), ("gpt_oss", True)])
def test_the_gradient_is_that_of_transformers_and_the_loss_excludes_it(family, name, checkpointed):
    batch, (model, plain) = make_padded_batch(), (attach(Full(), family(name)).train() for _ in range(2))
    plain.router_aux_loss_coef = 0.5
    inputs = {"attention_mask": batch.token_mask.long(), "labels": batch.labels_BT, "output_router_logits": True}
    expected = plain(input_ids=IDS, **inputs)
    expected.loss.backward()
    if checkpointed:
        enable_gradient_checkpointing(model, None)
    balancing = LoadBalancing(model, 0.5)
    loss = balancing.wrap_objective(Sft().objective()).loss(SimpleNamespace(model=model), batch) / 17
    loss.backward()
    assert loss.item() == pytest.approx((expected.loss - 0.5 * expected.aux_loss).item(), abs=1e-5)
    assert balancing.pop_metrics(1, 0, float) == {"train.router_aux_loss": pytest.approx(expected.aux_loss.item())}
    for weight, twin in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(weight.grad, twin.grad, atol=1e-5, rtol=1e-4)


def test_a_router_that_returns_probabilities_is_read_before_its_softmax(family):
    model, batch, probabilities = attach(Full(), family("gemma4_moe")), make_padded_batch(), []
    for layer in model.model.layers:
        torch.nn.init.normal_(layer.router.proj.weight, std=2.0)
        layer.router.register_forward_hook(lambda _module, _args, output: probabilities.append(output[0].detach()))
    balancing = LoadBalancing(model, 1.0)
    balancing.wrap_objective(Sft().objective()).loss(SimpleNamespace(model=model), batch)
    expected = compute_load_balancing_loss([layer.log() for layer in probabilities], batch.token_mask.flatten(), 2)
    assert balancing.pop_metrics(1, 0, float)["train.router_aux_loss"] == pytest.approx(float(expected), rel=1e-5)
