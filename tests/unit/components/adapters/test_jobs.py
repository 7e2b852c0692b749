"""Whole jobs on models with a vision tower or routed experts."""

from __future__ import annotations

import math

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.components.adapters.lora import Lora
from lmray.errors import ArtifactError, ConfigError
from lmray.job import TrainJob
from lmray.models.exporting.export import export
from lmray.models.loading.classifier import load_classifier
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.rope import get_max_positions
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.families import write_image_rows
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.choices import choose_values
from lmray.train.planning.plan import make_plan
from lmray.train.rule import MIN_PACKED_EXAMPLES

pytestmark = pytest.mark.slow


@pytest.fixture
def job(family, tiny_data, tmp_path):
    def make(name: str, data=tiny_data, **changes):
        changes = {"train__max_steps": 3, "data__eval": None, "output": {"artifact": "tuned"}} | changes
        return tiny_job(family(name), data, tmp_path / "store", **changes)

    return make


def test_full_tuning_logs_the_load_balancing_loss_and_leaves_the_tower(job, family, tmp_path):
    trained = job("qwen3_5_moe", adapter="full", train__gradient_accumulation_steps=2)
    run_here(trained, tmp_path / "scratch")
    assert [1.9 < value < 4 for value in curve(trained, "train.router_aux_loss")] == [True] * 3
    before, after = (load_model(folder, "float32") for folder in (family("qwen3_5_moe"), run_folder(trained) / "model"))
    torch.testing.assert_close(after.model.visual.state_dict(), before.model.visual.state_dict(), atol=0, rtol=0)
    assert not torch.equal(*(model.model.language_model.layers[0].mlp.gate.weight for model in (before, after)))


def test_dpo_on_experts_has_the_base_model_as_its_reference(job, tmp_path):
    trained = job("qwen3_moe", write_image_rows(tmp_path / "pairs.jsonl", [[]] * 4, as_pairs=True), method="dpo")
    run_here(trained, tmp_path / "scratch")
    assert curve(trained)[0] == pytest.approx(math.log(2), abs=1e-5)
    assert curve(trained)[-1] < math.log(2) - 0.01


def test_added_tokens_are_trained_and_exported(job, tmp_path):
    tokens = [f"<|new{index}|>" for index in range(60)]
    run_here(job("gemma3", model__add_tokens=tokens), tmp_path / "scratch")
    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    export(artifacts, artifacts.find("tuned"), tmp_path / "merged")
    merged, last = load_model(tmp_path / "merged", "float32"), load_tokenizer(tmp_path / "merged").vocab[tokens[-1]]
    assert type(merged).__name__ == "Gemma3ForConditionalGeneration"
    assert 320 <= last < len(merged.get_input_embeddings().weight)
    with pytest.raises(ArtifactError, match=r"gemma3.*GGUF"):
        export(artifacts, artifacts.find("tuned"), tmp_path / "gguf", "gguf")


@pytest.mark.parametrize("name", ["gemma3", "qwen3_moe", "qwen3_5"])
def test_reward_models_are_trained_and_load(job, name, tmp_path):
    trained = job(name, write_image_rows(tmp_path / "pairs.jsonl", [[]] * 4, as_pairs=True), method="reward")
    run_here(trained, tmp_path / "scratch")
    classifier = load_classifier(run_folder(trained) / "model", device="cpu")
    assert classifier(input_ids=torch.tensor([[5, 6, 7]])).logits.abs().item() > 0


def test_quantized_models_get_lora_on_their_unquantized_experts(job, tmp_path):
    pytest.importorskip("bitsandbytes")
    trained = job("qwen3_moe", model__quantization="int8")
    run_here(trained, tmp_path / "scratch")
    saved = load_file(run_folder(trained) / "adapter" / "adapter_model.safetensors")
    assert saved["base_model.model.model.layers.0.mlp.experts.lora_B.weight"].abs().max() > 0


def test_the_check_and_the_run_attach_the_same_adapter_to_a_dense_model(job, tmp_path, monkeypatch):
    attached = {}
    attach = Lora.attach

    def record(adapter, model, *, seed):
        attached[model.device.type] = (adapter, adapter.target_rule, seed)
        return attach(adapter, model, seed=seed)

    monkeypatch.setattr(Lora, "attach", record)
    monkeypatch.setattr("lmray.train.planning.shape._SHAPES", {})
    run_here(job("llama", train__seed=3), tmp_path / "scratch", stop_at=1)
    assert attached["meta"] == attached["cpu"]


@pytest.mark.parametrize(("name", "expected"), [("gemma3", "vision_tower"), ("qwen3_moe", "mlp.gate.")])
def test_a_run_that_started_with_pefts_own_targets_resumes_with_them(job, name, expected, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:  # as in earlier versions
        patch.setattr(Lora, "config_for", lambda self, model: self.config())
        patch.setattr("lmray.train.planning.shape._SHAPES", {})
        patch.setattr("lmray.train.planning.plan.describe_parts", lambda *_: {"target_rule": "peft"})
        run_here(straight := job(name).changed({"name": "straight"}), tmp_path / "scratch")
        run_here(job(name), tmp_path / "scratch", stop_at=2)
    run_here(job(name), tmp_path / "scratch")
    assert curve(job(name)) == pytest.approx(curve(straight), abs=1e-6)
    assert any(expected in key for key in load_file(run_folder(job(name)) / "adapter" / "adapter_model.safetensors"))


@pytest.mark.parametrize("init", ["pissa", "pissa_niter_2", "olora"])
def test_a_rank_above_a_layers_width_loads_in_peft_and_resumes(family, init, tmp_path, monkeypatch):
    folder = family("qwen3_5_moe")  # the gate of its shared expert has one output
    adapter = Lora(r=8, lora_alpha=2, use_rslora=True, init_lora_weights=init)
    trained = adapter.attach(load_model(folder, "float32"), seed=0)
    for weight in adapter.trainable_parameters(trained).values():
        weight.data *= 1.1
    adapter.save(trained, tmp_path / "padded")
    with monkeypatch.context() as patch:  # as in earlier versions
        patch.setattr("lmray.components.adapters.lora._pad_narrow_factors", lambda _, doubled: doubled)
        adapter.save(trained, tmp_path / "unpadded")

    models = [PeftModel.from_pretrained(load_model(folder, "float32"), tmp_path / "padded")]
    for name in ("padded", "unpadded"):
        models.append(adapter.attach(load_model(folder, "float32"), seed=1))
        adapter.load(models[-1], tmp_path / name)
    ids = torch.tensor([[5, 6, 7, 8]])
    expected = trained(input_ids=ids).logits
    for model in models:
        assert (model(input_ids=ids).logits - expected).norm() < 1e-5 * expected.norm()


@pytest.mark.parametrize("adapter", [{"name": "lora", "bias": "all"}, {"name": "partial", "train_layers": ["*.bias"]}])
def test_the_biases_of_layer_norms_train_in_bfloat16(job, adapter, tmp_path):
    evaluate = {"tasks": ["loss", "f1"], "max_new_tokens": 2}
    changes = {"adapter": adapter, "train__gradient_checkpointing": True, "data__eval": {"split": 0.2}}
    wide = job("gpt2", evaluate=evaluate, **changes)
    narrow = wide.changed({"name": "narrow", "model.dtype": "bfloat16"})
    run_here(wide, tmp_path / "scratch")
    run_here(narrow, tmp_path / "scratch")
    assert curve(narrow) == pytest.approx(curve(wide), rel=torch.finfo(torch.bfloat16).eps)


@pytest.mark.parametrize("rope_type", ["linear", "yarn", "llama3"])
def test_phi3_is_exported_with_the_rope_scaling_of_transformers(job, family, rope_type, tmp_path, monkeypatch):
    trained = job("phi3", model__rope_scaling={"rope_type": rope_type, "factor": 4})
    run_here(trained, tmp_path / "scratch")
    registry = Artifacts(open_store(trained.storage))
    export(registry, registry.find("tuned"), tmp_path / "hf")
    exported = AutoModelForCausalLM.from_pretrained(tmp_path / "hf")

    monkeypatch.setattr("lmray.models.rope._restate_as_longrope", lambda *_: None)  # as in earlier versions
    base = load_model(family("phi3"), "float32", rope_scaling=trained.model.rope_scaling)
    assert get_max_positions(exported.config) == get_max_positions(base.config)
    torch.testing.assert_close(exported.model.rotary_emb.inv_freq, base.model.rotary_emb.inv_freq, rtol=1e-6, atol=0)
    ids = torch.arange(5, 100)[None]
    expected = PeftModel.from_pretrained(base, run_folder(trained) / "adapter")(input_ids=ids).logits
    assert (exported(input_ids=ids).logits - expected).norm() < 1e-5 * expected.norm()


def test_rope_scaling_that_cannot_be_saved_allows_only_an_unmerged_adapter(job, tmp_path):
    scaling = {"rope_type": "dynamic", "factor": 2}
    make_plan(job("qwen3_moe", model__rope_scaling=scaling, adapter="full"))
    trained = job("phi3", model__rope_scaling=scaling)
    for changes in ({"adapter": "full"}, {"output.quantize": "merged"}):
        with pytest.raises(ConfigError, match="phi3") as caught:
            make_plan(trained.changed(changes))
        assert caught.value.where == "model.rope_scaling"

    assert any("model.rope_scaling" in warning for warning in make_plan(trained).warnings)
    run_here(trained, tmp_path / "scratch")
    registry = Artifacts(open_store(trained.storage))
    with pytest.raises(ConfigError, match="phi3"):
        export(registry, registry.find("tuned"), tmp_path / "hf")


def test_a_dense_mamba_hybrid_is_not_packed_and_trains_the_planned_weights(tmp_path):
    config = AutoConfig.for_model(
        "falcon_h1",
        vocab_size=len(tiny_tokenizer()),
        num_hidden_layers=1,
        hidden_size=16,
        intermediate_size=16,
        num_attention_heads=2,
        num_key_value_heads=2,
        mamba_d_ssm=16,
        mamba_n_heads=2,
        mamba_d_state=4,
        mamba_chunk_size=8,
    )
    model = tmp_path / "model"
    AutoModelForCausalLM.from_config(config).save_pretrained(model)
    tiny_tokenizer().save_pretrained(model)
    rows = write_jsonl(tmp_path / "rows.jsonl", tiny_rows(MIN_PACKED_EXAMPLES))
    assert not choose_values(TrainJob(name="own", model=str(model), data=str(rows))).data.packing

    trained = tiny_job(model, rows, tmp_path / "store", train__max_steps=1, data__eval=None)
    planned = run_here(trained, tmp_path / "scratch").metrics["model.trainable_parameters"]
    saved = load_file(run_folder(trained) / "adapter" / "adapter_model.safetensors")
    assert sum(weight.numel() for weight in saved.values()) == planned
