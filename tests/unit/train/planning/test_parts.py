"""The plan for models with routed experts or a vision tower."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from lmray.components.adapters.full import Full
from lmray.components.adapters.lora import Lora
from lmray.errors import ConfigError
from lmray.models.loading.load import load_model
from lmray.models.shape import read_shape
from lmray.testing.families import tiny_family_folder, write_image_rows
from lmray.testing.jobs import tiny_job
from lmray.train.planning.duration import count_forward_flops, count_image_flops, count_step_flops
from lmray.train.planning.memory import PlannedBatch, count_saved_bytes
from lmray.train.planning.plan import make_plan


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return {
        name: tiny_family_folder(tmp_path_factory.mktemp(name), name) for name in ("qwen3_moe", "idefics3", "llama")
    }


@pytest.fixture
def plan(folders, tiny_data, tmp_path):
    def make(name: str, data=tiny_data, previous=None, **changes):
        return make_plan(tiny_job(folders[name], data, tmp_path, data__eval=None, **changes), previous=previous)

    return make


def test_the_load_balancing_loss_follows_the_router(plan):
    lora, full = plan("qwen3_moe"), plan("qwen3_moe", adapter="full")
    assert "router     frozen, no load-balancing loss" in lora.lines()
    assert any(line.startswith("experts    trained: 2 of 4") for line in lora.lines())
    assert "router     trained, load-balancing loss times 0.001" in full.lines()
    assert plan("qwen3_moe", adapter="full", train__router_aux_loss_coef=0).model.router_aux_loss_coef == 0


def test_a_run_that_started_without_the_load_balancing_loss_resumes_without_it(plan):
    stored = plan("qwen3_moe", adapter="full").to_json()
    del stored["model"]["router_aux_loss_coef"]
    assert plan("qwen3_moe", adapter="full", previous=stored).model.router_aux_loss_coef == 0


def test_parts_that_will_not_change_are_named(plan):
    assert any(
        "experts" in line and "lora_dropout" in line for line in plan("qwen3_moe", adapter__lora_dropout=0.1).warnings
    )
    assert any("no images" in line for line in plan("idefics3", model__vision={"freeze_tower": False}).warnings)


@pytest.mark.parametrize(
    ("name", "changes", "where"),
    [
        ("llama", {"model__vision": {"freeze_tower": False}}, "model.vision"),
        ("llama", {"train__router_aux_loss_coef": 0.1}, "train.router_aux_loss_coef"),
        ("qwen3_moe", {"train__router_aux_loss_coef": 0.1, "adapter": "prompt_tuning"}, "train.router_aux_loss_coef"),
        ("qwen3_moe", {"method": "atp"}, "method.name"),
        ("idefics3", {"method": "atp"}, "method.name"),
    ],
)
def test_settings_that_the_model_rules_out_are_refused(plan, name, changes, where):
    with pytest.raises(ConfigError) as caught:
        plan(name, **changes)
    assert caught.value.where == where


def test_the_tower_costs_nothing_per_token(folders):
    whole, text = (
        read_shape(folders[name], lambda model: Full().attach(model, seed=0)) for name in ("idefics3", "llama")
    )
    sizes = {"tokens": 10, "supervised": 4, "seq_length": 10}
    assert count_step_flops(whole, **sizes) == count_step_flops(text, **sizes)
    assert (whole.num_checkpointable_layers, whole.adapted[0].in_features, whole.trained_norms) == (
        2,
        32,
        text.trained_norms,
    )


def test_only_the_chosen_experts_cost_time(folders):
    shape = read_shape(folders["qwen3_moe"])
    idle = 2 * 2 * 3 * 32 * 16  # layers, experts that are not chosen, matrices
    assert (
        count_forward_flops(shape, tokens=1) == count_forward_flops(replace(shape, experts=None), tokens=1) - 2 * idle
    )


def test_a_frozen_tower_is_planned_once_per_image_and_a_trained_one_at_every_use(plan, folders, tmp_path):
    same, different = (write_image_rows(tmp_path / f"{n}.jsonl", [[seed % n] for seed in range(8)]) for n in (1, 8))
    frozen = plan("idefics3", same)
    once, _ = count_image_flops(read_shape(folders["idefics3"]), tokens=frozen.data.images["train_tokens"] / 8)
    assert any(line.startswith("tower      frozen") for line in frozen.lines())
    assert plan("idefics3", different).flops.total - frozen.flops.total == pytest.approx(7 * once)
    trained = plan("idefics3", same, model__vision={"freeze_tower": False})
    assert trained.flops.step - frozen.flops.step == pytest.approx(4 * 2 * once)
    assert trained.row_bytes > frozen.row_bytes
    with pytest.raises(ConfigError, match="images"):
        plan("idefics3", same, adapter="prompt_tuning")


def test_the_experts_activations_are_estimated(folders):
    def attach(model):
        return Lora().attach(model.requires_grad_(False), seed=0)

    model, storages = attach(load_model(folders["qwen3_moe"], "float32")).train(), {}

    def record(tensor):
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        model.get_base_model().model(input_ids=torch.randint(3, 250, (2, 64)), use_cache=False)
    weights = {weight.untyped_storage().data_ptr() for weight in model.parameters()}
    saved = sum(storage.nbytes() for address, storage in storages.items() if address not in weights)
    estimate = count_saved_bytes(read_shape(folders["qwen3_moe"], attach), PlannedBatch(2, 64, 1, False), "float32")
    assert estimate == pytest.approx(saved, rel=0.2)
