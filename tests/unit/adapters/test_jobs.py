"""Whole jobs on models with a vision tower or routed experts."""

from __future__ import annotations

import math

import pytest
import torch
from safetensors.torch import load_file

from lmray.adapters.lora import Lora
from lmray.artifacts.artifact import Artifacts
from lmray.errors import ArtifactError
from lmray.models.exporting.export import export
from lmray.models.loading.classifier import load_classifier
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.storage.store import open_store, run_folder
from lmray.testing.families import write_image_rows
from lmray.testing.jobs import curve, run_here, tiny_job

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


@pytest.mark.parametrize(("name", "expected"), [("gemma3", "vision_tower"), ("qwen3_moe", "mlp.gate.")])
def test_a_run_that_started_with_pefts_own_targets_resumes_with_them(job, name, expected, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:  # as in earlier versions
        patch.setattr(Lora, "config_for", lambda self, model: self.config())
        patch.setattr("lmray.train.planning.shape._SHAPES", {})
        patch.setattr("lmray.train.planning.plan.describe_parts", lambda *_: {})
        run_here(straight := job(name).changed({"name": "straight"}), tmp_path / "scratch")
        run_here(job(name), tmp_path / "scratch", stop_at=2)
    run_here(job(name), tmp_path / "scratch")
    assert curve(job(name)) == pytest.approx(curve(straight), abs=1e-6)
    assert any(expected in key for key in load_file(run_folder(job(name)) / "adapter" / "adapter_model.safetensors"))
