"""LoftQ: initialization, the saved adapter on the original base model, resuming, and rejected settings."""

from __future__ import annotations

import json
import shutil
from typing import Any

import pytest
import torch
from peft import PeftModel
from pydantic import ValidationError
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from lmray.components.adapters.lora import Lora
from lmray.components.optim.adamw_torch import AdamwTorch
from lmray.errors import ConfigError
from lmray.models.exporting.export import export
from lmray.models.loading import quantization
from lmray.models.loading.load import load_model
from lmray.models.loading.stored_weights import open_weights
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.planning import steps
from lmray.train.planning.plan import make_plan

IDS = torch.tensor([[5, 6, 7, 8, 9]])
SETTINGS = {"name": "lora", "r": 8, "init_lora_weights": "loftq"}
WEIGHTS = "adapter_model.safetensors"


@pytest.fixture
def _library():
    pytest.importorskip("bitsandbytes", reason="needs bitsandbytes, of the extra `dev`")


needs_library = pytest.mark.usefixtures("_library")


@pytest.fixture
def job(wide_model, tiny_data, tmp_path):
    def make(name="q", **changes):
        usual = {"name": name, "model__quantization": "nf4", "adapter": SETTINGS}
        return tiny_job(wide_model, tiny_data, tmp_path / "store", **usual | changes)

    return make


def attached(adapter: Lora, folder, dtype: str = "float32") -> Any:
    return adapter.attach(load_model(folder, dtype, quantization="nf4").requires_grad_(False), seed=0)


def trained(adapter: Lora, folder) -> Any:
    model = attached(adapter, folder)
    optimizer = AdamwTorch().make_optimizer(adapter.parameter_groups(model), learning_rate=0.02, weight_decay=0.0)
    for _ in range(3):
        model(IDS).logits.square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def errors(model: Any, folder) -> dict[str, tuple[float, float]]:
    """By layer, the Frobenius norms of W - (Q + update) and of W - Q, where Q is the dequantized weight."""
    files, found = open_weights(folder), {}
    for name, layer in model.get_base_model().named_modules():
        if not hasattr(layer, "lora_A"):
            continue
        base = layer.get_base_layer()
        quantised_EI = base(torch.eye(base.in_features, dtype=layer.lora_A["default"].weight.dtype)).T.float()
        residual = files[f"{name}.weight"].get_tensor(f"{name}.weight") - quantised_EI
        update = layer.scaling["default"] * layer.lora_B["default"].weight @ layer.lora_A["default"].weight
        found[name] = (float((residual - update.detach()).norm()), float(residual.norm()))
    return found


@needs_library
@pytest.mark.parametrize(
    "fields",
    [{"r": 8}, {"r": 8, "use_rslora": True, "lora_alpha": 5}, {"r": 2, "rank_pattern": {"q_proj": 16}}, {"r": 200}],
    ids=str,
)
def test_init_reduces_the_quantization_error(wide_model, fields):
    model = attached(Lora(init_lora_weights="loftq", **fields), wide_model)
    found = errors(model, wide_model)
    assert len(found) == 14
    files = open_weights(wide_model)
    for name, (after, before) in found.items():
        rank = model.peft_config["default"].rank_pattern.get(name.rpartition(".")[2], fields["r"])
        weight = files[f"{name}.weight"].get_tensor(f"{name}.weight")
        assert after < (0.9 if rank >= 8 else 1.0) * before, name  # 0.69 to 0.85 were measured at rank 8
        if rank >= min(weight.shape):
            assert after < 1e-5 * before + 1e-5
    plain = errors(attached(Lora(r=8), wide_model), wide_model)
    assert all(after == before for after, before in plain.values())


@needs_library
def test_init_is_the_best_approximation_of_its_rank(wide_model):
    """Eckart-Young: the residual consists of the smaller singular values."""
    model = attached(Lora(r=8, init_lora_weights="loftq"), wide_model)
    layer = model.get_base_model().model.layers[0].mlp.up_proj
    name = "model.layers.0.mlp.up_proj.weight"
    quantised_EI = layer.get_base_layer()(torch.eye(64)).T
    values = torch.linalg.svdvals((open_weights(wide_model)[name].get_tensor(name) - quantised_EI).double())
    assert errors(model, wide_model)["model.layers.0.mlp.up_proj"][0] == pytest.approx(float(values[8:].norm()), 1e-4)


@needs_library
def test_init_brings_logits_closer_to_the_unquantized_model(wide_model):
    own = load_model(wide_model, "float32")(IDS).logits
    found = {r: (attached(Lora(r=r, init_lora_weights="loftq"), wide_model)(IDS).logits - own).norm() for r in (8, 32)}
    quantised_only = (load_model(wide_model, "float32", quantization="nf4")(IDS).logits - own).norm()
    assert found[32] < found[8] < quantised_only


@needs_library
def test_saved_adapter_is_the_difference_from_its_init(wide_model, tmp_path):
    """On the original base model it equals the trained model, up to the error that the initialization left."""
    adapter = Lora(r=8, lora_alpha=16, init_lora_weights="loftq", rank_pattern={"q_proj": 4})
    fresh = attached(adapter, wide_model)
    adapter.save(fresh, tmp_path / "fresh")
    own = AutoModelForCausalLM.from_pretrained(wide_model)
    untouched = own(IDS).logits
    plain: Any = PeftModel.from_pretrained(own, str(tmp_path / "fresh"))
    torch.testing.assert_close(plain(IDS).logits, untouched, atol=1e-4, rtol=1e-4)
    left = errors(fresh, wide_model)

    model = trained(adapter, wide_model)
    adapter.save(model, tmp_path / "kept")
    config = json.loads((tmp_path / "kept" / "adapter_config.json").read_text(encoding="utf-8"))
    assert (config["r"], config["lora_alpha"], config["init_lora_weights"]) == (16, 32, True)
    plain = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(wide_model), str(tmp_path / "kept"))
    merged = plain.merge_and_unload().get_submodule("model.layers")
    for name, layer in model.get_base_model().get_submodule("model.layers").named_modules():
        if hasattr(layer, "lora_A"):
            both = layer(torch.eye(layer.in_features)).T
            gap = float((merged.get_submodule(name).weight - both).detach().norm())
            assert gap == pytest.approx(left[f"model.layers.{name}"][0], rel=1e-3), name


@needs_library
@pytest.mark.parametrize(("r", "bound"), [(32, 0.15), (64, 1e-4)])
def test_saved_adapter_logits_are_close_to_the_trained_ones(wide_model, tmp_path, r, bound):
    """Measured: 0.08 to 0.10 at rank 32 (of 64), against 0.22 to 0.36 for zero-initialized LoRA; no error is left at
    rank 64."""
    adapter = Lora(r=r, init_lora_weights="loftq")
    model = trained(adapter, wide_model)
    adapter.save(model, tmp_path)
    expected = model(IDS).logits
    plain: Any = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(wide_model), str(tmp_path))
    assert (plain(IDS).logits - expected).norm() < bound * expected.norm()


@needs_library
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_run_learns_resumes_exactly_and_exports(job, tmp_path, wide_model, dtype):
    changes = {"model__dtype": dtype, "evaluate": {"tasks": ["loss"]}}
    straight, broken = job("straight", **changes, output={"artifact": "q"}), job("broken", **changes)
    result = run_here(straight, tmp_path / "scratch")
    run_here(broken, tmp_path / "scratch", stop_at=3)
    run_here(broken, tmp_path / "scratch")
    assert curve(broken) == curve(straight) and curve(straight)[-1] < curve(straight)[0] - 0.1
    one, two = (load_file(run_folder(run) / "adapter" / WEIGHTS) for run in (straight, broken))
    assert all(torch.equal(one[name], two[name]) for name in one)
    plain = run_here(
        job("plain", **changes, adapter={"name": "lora", "r": 8}, model__quantization=None), tmp_path / "scratch"
    )
    assert result.metrics["base.loss"] == plain.metrics["base.loss"], "the base that the adapter is saved for"
    kept = Artifacts(open_store(straight.storage))
    export(kept, kept.find("q"), tmp_path / "merged")
    base = AutoModelForCausalLM.from_pretrained(wide_model)
    expected = PeftModel.from_pretrained(base, str(run_folder(straight) / "adapter"))(IDS).logits
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(merged(IDS).logits, expected, atol=1e-4, rtol=1e-4)


@needs_library
def test_resume_restores_the_initial_factors(wide_model, tmp_path):
    """If the same base model yields another initialization, the run's original one is still used for saving."""
    adapter = Lora(r=8, init_lora_weights="loftq")
    model, again = trained(adapter, wide_model), attached(adapter, wide_model)
    state = adapter.resume_state(model)
    again.initial_factors = {name: tensor + 1.0 for name, tensor in again.initial_factors.items()}
    adapter._set_state(again, adapter._state(model))
    adapter.resume(again, state, step=3)
    for one, folder in ((model, "straight"), (again, "resumed")):
        adapter.save(one, tmp_path / folder)
    assert (tmp_path / "straight" / WEIGHTS).read_bytes() == (tmp_path / "resumed" / WEIGHTS).read_bytes()


@needs_library
def test_saved_adapter_loads_onto_the_quantized_base(wide_model, tmp_path):
    adapter = Lora(r=8, init_lora_weights="loftq")
    model = trained(adapter, wide_model)
    adapter.save(model, tmp_path / "kept")
    again = attached(adapter, wide_model)
    again.initial_factors = {name: tensor + 1.0 for name, tensor in again.initial_factors.items()}
    adapter.load(again, tmp_path / "kept")
    assert torch.equal(again(IDS).logits, model(IDS).logits)
    adapter.save(again, tmp_path / "twice")
    assert (tmp_path / "kept" / WEIGHTS).read_bytes() == (tmp_path / "twice" / WEIGHTS).read_bytes()


@needs_library
def test_unquantized_layers_keep_the_default_init(wide_model):
    model = attached(Lora(r=4, init_lora_weights="loftq", target_modules=("q_proj", "lm_head")), wide_model)
    head = model.get_base_model().lm_head
    assert head.lora_B["default"].weight.abs().max() == 0 < head.lora_A["default"].weight.abs().max()


def test_unquantized_model_is_rejected(wide_model, job):
    with pytest.raises(ConfigError, match="no weight is in 4 bits") as caught:
        Lora(init_lora_weights="loftq").attach(load_model(wide_model, "float32").requires_grad_(False), seed=0)
    assert "init_lora_weights: true" in str(caught.value.hint)
    with pytest.raises(ConfigError, match="weights are not quantized") as caught:
        make_plan(job(model__quantization=None))
    assert caught.value.where == "adapter.init_lora_weights" and "nf4" in str(caught.value.hint)
    with pytest.raises(ConfigError, match="quantized to int8"):
        make_plan(job(model__quantization="int8"))


@pytest.fixture
def _as_if_installed(monkeypatch):
    monkeypatch.setattr(quantization, "is_installed", lambda name: True)


@pytest.mark.usefixtures("_as_if_installed")
def test_plan_counts_the_trained_rank(job):
    sizes = [make_plan(job(adapter=SETTINGS | {"init_lora_weights": init})).model for init in (True, "loftq")]
    assert sizes[0].trainable_parameters == sizes[1].trainable_parameters


@pytest.mark.usefixtures("_as_if_installed")
def test_weights_that_need_a_full_load_are_rejected(job, monkeypatch):
    real = steps.check_loftq
    monkeypatch.setattr(
        "lmray.train.planning.steps.check_loftq",
        lambda one, shape: real(
            one, shape.__class__(**shape.__dict__ | {"full_load_reason": "`transformers` converts"})
        ),
    )
    with pytest.raises(ConfigError, match=r"original weight.*: `transformers` converts"):
        make_plan(job())


@pytest.mark.usefixtures("_as_if_installed")
@pytest.mark.parametrize("sharding", ["fsdp2", {"name": "deepspeed", "stage": 3}])
def test_sharding_is_rejected(job, sharding):
    with pytest.raises(ConfigError, match="quantized weights cannot be sharded"):
        make_plan(job(sharding=sharding, resources={"workers": 2}))


@pytest.mark.parametrize("fields", [{"use_dora": True}, {"modules_to_save": ["lm_head"]}, {"bias": "all"}])
def test_incompatible_settings_are_rejected(fields):
    with pytest.raises(ValidationError, match="init_lora_weights: true"):
        Lora(init_lora_weights="loftq", **fields)


def test_weights_under_other_names_give_the_same_initialization(wide_model, tmp_path):
    renamed = shutil.copytree(wide_model, tmp_path / "renamed")
    tensors = {name.removeprefix("model."): one for name, one in load_file(wide_model / "model.safetensors").items()}
    save_file(tensors, renamed / "model.safetensors", metadata={"format": "pt"})
    adapter = Lora(r=2, init_lora_weights="loftq")
    expected, found = (
        adapter.trainable_parameters(adapter.attach(load_model(folder, "float32", quantization="nf4"), seed=0))
        for folder in (wide_model, renamed)
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
