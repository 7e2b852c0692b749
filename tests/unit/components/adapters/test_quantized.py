"""Adapters on quantized weights: planning, rejection, loading, training, resuming, and export into the original base.

Planning and rejection do not need `bitsandbytes`, which most machines lack.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from importlib.util import find_spec

import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

from lmray.errors import ConfigError
from lmray.models.exporting.export import export
from lmray.models.loading import quantization as quantised
from lmray.models.loading.load import load_model
from lmray.models.lora_delta import apply_deltas
from lmray.models.ops.low_rank_mean import LowRank
from lmray.models.precision import mixed_precision
from lmray.models.shape import read_shape
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.planning import plan
from lmray.train.planning.plan import make_plan

needs_library = pytest.mark.skipif(find_spec("bitsandbytes") is None, reason="needs bitsandbytes, of the extra `dev`")
IDS = torch.tensor([[5, 6, 7, 8, 9]])


@pytest.fixture
def _as_if_installed(monkeypatch):
    monkeypatch.setattr(quantised, "is_installed", lambda name: True)


@pytest.fixture
def job(wide_model, tiny_data, tmp_path):
    def make(name="q", **changes):
        return tiny_job(
            wide_model, tiny_data, tmp_path / "store", **{"name": name, "model__quantization": "nf4"} | changes
        )

    return make


@needs_library
@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_linear_layers_are_quantized_to_the_planned_size(wide_model, quantization, caplog):
    model = load_model(wide_model, "bfloat16", quantization=quantization)
    kinds = {"nf4": torch.uint8, "int8": torch.int8}
    weight = model.model.layers[0].mlp.up_proj.weight
    assert weight.dtype == kinds[quantization] and model.model.norm.weight.dtype == torch.bfloat16
    actual = 0
    for parameter in model.parameters():
        actual += parameter.nbytes
        state = getattr(parameter, "quant_state", None)
        actual += 0 if state is None else state.absmax.nbytes + state.state2.absmax.nbytes
        scales = getattr(parameter, "SCB", None)
        actual += 0 if scales is None else scales.nbytes
    planned = read_shape(wide_model, dtype="bfloat16", quantization=quantization).weights_bytes
    assert planned == actual < read_shape(wide_model, dtype="bfloat16").weights_bytes
    with caplog.at_level(logging.WARNING):
        model(IDS)
    assert not [record for record in caplog.records if record.name.startswith("bitsandbytes")]


@needs_library
@pytest.mark.parametrize(("quantization", "dtype"), [("nf4", "bfloat16"), ("nf4", "float32"), ("int8", "float32")])
def test_quantized_run_learns_resumes_exactly_and_exports_into_the_original_base(
    job, tmp_path, wide_model, quantization, dtype
):
    changes = {
        "model__quantization": quantization,
        "model__dtype": dtype,
        "evaluate": {"tasks": ["loss", "json_match"], "max_new_tokens": 4},
    }
    straight, broken = job("straight", **changes, output={"artifact": "q"}), job("broken", **changes)
    result = run_here(straight, tmp_path / "scratch")
    run_here(broken, tmp_path / "scratch", stop_at=3)
    run_here(broken, tmp_path / "scratch")
    assert curve(broken) == curve(straight) and curve(straight)[-1] < curve(straight)[0] - 0.1
    assert result.metrics["eval.loss"] < result.metrics["base.loss"]
    kept = Artifacts(open_store(straight.storage))
    folder = run_folder(straight) / "adapter"
    export(kept, kept.find("q"), tmp_path / "merged")
    base = AutoModelForCausalLM.from_pretrained(wide_model)
    attached = PeftModel.from_pretrained(base, str(folder))(IDS).logits
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    assert not hasattr(merged.config, "quantization_config")
    torch.testing.assert_close(merged(IDS).logits, attached, atol=1e-4, rtol=1e-4)


@needs_library
@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_lora_deltas_leave_quantized_weights_unchanged(wide_model, quantization):
    model = load_model(wide_model, "float32", quantization=quantization)
    layer = model.model.layers[0].mlp.up_proj
    change = LowRank(torch.randn(layer.out_features, 2), torch.randn(2, layer.in_features))
    inputs, weight = torch.randn(1, 3, layer.in_features), layer.weight.clone()
    before = layer(inputs)
    apply_deltas(model, {"model.layers.0.mlp.up_proj": change})
    torch.testing.assert_close(layer(inputs), before + inputs @ change.to_dense().T, atol=1e-4, rtol=1e-4)
    assert torch.equal(layer.weight, weight)


@needs_library
@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_evaluation_does_not_change_the_next_step(job, tmp_path, quantization):
    """In float32: on some CPUs `bitsandbytes` would evaluate in bfloat16, and block gradients from then on."""
    changes = {"model__quantization": quantization, "model__dtype": "float32", "train__max_steps": 3}
    plain, measured = job("plain", **changes), job("measured", **changes, train__eval_steps=1)
    for one in (plain, measured):
        run_here(one, tmp_path / "scratch")
    assert curve(measured) == curve(plain)
    assert len(curve(measured, "eval.loss")) == 3


@needs_library
@pytest.mark.parametrize("adapter", [{"name": "lora", "use_dora": True}, {"name": "adalora"}, {"name": "ia3"}])
def test_other_adapters_train_on_quantized_weights(job, tmp_path, adapter):
    result = run_here(job(adapter=adapter, evaluate={"tasks": ["loss"]}), tmp_path / "scratch")
    assert result.metrics["eval.loss"] < result.metrics["base.loss"] - 0.005


@pytest.mark.usefixtures("_as_if_installed")
def test_plan_reports_quantization(job):
    plan, whole = make_plan(job()), make_plan(job(model__quantization=None))
    assert plan.memory_bytes["weights"] < 0.6 * whole.memory_bytes["weights"]
    assert "nf4 with double quantization" in "\n".join(plan.lines())
    assert plan.kernels == "plain" and plan.reasons["kernels"] == "the weights are quantized"
    assert "quantization" not in whole.reasons


@pytest.mark.usefixtures("_as_if_installed")
@pytest.mark.parametrize(
    "adapter", [{"name": "full"}, {"name": "partial"}, {"name": "lisa"}, {"name": "lora", "init_lora_weights": "pissa"}]
)
def test_adapters_that_change_base_weights_are_rejected(job, adapter):
    with pytest.raises(ConfigError, match="changes the base weights, which are quantized"):
        make_plan(job(adapter=adapter))


@pytest.mark.usefixtures("_as_if_installed")
def test_widths_not_divisible_by_the_block_size_are_rejected(job, tiny_model):
    with pytest.raises(ConfigError, match="has 32 inputs") as caught:
        make_plan(job(model__source=str(tiny_model)))
    assert "int8" in str(caught.value)


@pytest.mark.usefixtures("_as_if_installed")
@pytest.mark.parametrize(("sharding", "kind"), [("fsdp2", "int8"), ({"name": "deepspeed", "stage": 3}, "nf4")])
def test_sharding_is_rejected(job, sharding, kind):
    with pytest.raises(ConfigError, match="quantized weights cannot be sharded") as caught:
        make_plan(job(sharding=sharding, resources={"workers": 2}).changed({"model.quantization": kind}))
    assert "ddp" in caught.value.problems[0].allowed


@pytest.mark.usefixtures("_as_if_installed")
def test_auto_shards_nf4_that_does_not_fit_and_replicates_int8(job, monkeypatch):
    small = replace(get_local_machine(), memory_bytes=2**20)
    monkeypatch.setattr(plan, "get_local_machine", lambda: small)
    nf4 = job(sharding="auto", resources={"workers": 2})
    assert make_plan(nf4).sharding["name"] == "fsdp2"
    lines = make_plan(nf4.changed({"model.quantization": "int8"})).lines()
    assert "ddp: quantized weights cannot be sharded" in "\n".join(lines)


def test_missing_bitsandbytes_is_rejected(job, monkeypatch):
    monkeypatch.setattr(quantised, "is_installed", lambda name: False)
    with pytest.raises(ConfigError, match=r"needs the library `bitsandbytes`") as caught:
        make_plan(job())
    assert "lmray[quant]" in str(caught.value)


@needs_library
@pytest.mark.slow
def test_dora_learns_on_int8_as_on_the_original_weights(job, tmp_path):
    quantized = job(model__quantization="int8", adapter__use_dora=True)
    original = job("original", model__quantization=None, adapter__use_dora=True)
    run_here(quantized, tmp_path / "scratch")
    run_here(original, tmp_path / "scratch")
    assert curve(quantized) == pytest.approx(curve(original), rel=2 / 127)


@needs_library
@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_mixed_precision_leaves_the_integer_sums_of_int8_exact(wide_model, dtype):
    model = load_model(wide_model, dtype=dtype, quantization="int8")
    layer = model.model.layers[0].self_attn.q_proj
    # An input with the signs of a row of weights gives the largest sum, which is far beyond the range of float16.
    inputs = layer.weight.data[:4].sign().to(getattr(torch, dtype))

    with torch.no_grad():
        exact = layer(inputs)
        with mixed_precision(model):
            mixed = layer(inputs)
    assert torch.equal(mixed, exact)
