"""Adapters that were trained on the text-only class of a multimodal checkpoint apply to the whole model."""

from __future__ import annotations

import pytest
import torch
from peft import AdaLoraConfig, IA3Config, LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from lmray.errors import ArtifactError
from lmray.models.exporting.card import ModelCard
from lmray.models.exporting.export import export
from lmray.models.importing.add import import_artifact
from lmray.models.importing.folder import ImportRequest
from lmray.models.loading.adapter_folder import WEIGHTS, read_adapter_folder
from lmray.models.loading.adapters import find_adapter
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.loading.source import find_model
from lmray.models.vision.processor import ImageProcessor
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from tests.unit.components.adapters.parts import compute_logits, load_with_peft, randomize


def save_text_only(base, folder, config) -> torch.Tensor:
    """Saves an adapter with keys `model.layers.*`, and returns its logits."""
    model = randomize(get_peft_model(AutoModelForCausalLM.from_pretrained(base), config))
    model.save_pretrained(folder, save_embedding_layers=False)
    (folder / "README.md").unlink()
    assert not any("language_model" in key for key in load_file(folder / WEIGHTS))
    return compute_logits(model)


def assert_logits(model, expected):
    torch.testing.assert_close(compute_logits(model), expected, atol=1e-4, rtol=1e-4)


CONFIGS = {
    "patterns": lambda: LoraConfig(
        target_modules=r"model\.layers\.\d+\.mlp\..*_proj",
        rank_pattern={r"^model\.layers\.0\.mlp\.up_proj": 2},
        alpha_pattern={"model.layers.1.mlp.up_proj": 64},
    ),
    "saved": lambda: LoraConfig(
        target_modules=["q_proj"], modules_to_save=["norm"], trainable_token_indices={"model.embed_tokens": [5, 6]}
    ),
    "ia3": lambda: IA3Config(target_modules=["v_proj", "down_proj"], feedforward_modules=["down_proj"]),
    "adalora": lambda: AdaLoraConfig(target_modules=["q_proj"], total_step=2),
}


@pytest.mark.parametrize("kind", CONFIGS)
def test_the_resolved_adapter_gives_the_logits_it_was_trained_with(family, kind, tmp_path):
    base = family("qwen3_5")
    expected = save_text_only(base, tmp_path / "old", CONFIGS[kind]())
    assert_logits(load_with_peft(base, find_adapter(str(tmp_path / "old"), find_model(str(base))).folder), expected)


@pytest.mark.slow
def test_a_stored_adapter_is_served_merged_and_exported(family, tmp_path):
    base, artifacts = family("qwen3_5"), Artifacts(open_store(str(tmp_path / "store")))
    expected = save_text_only(base, tmp_path / "old", LoraConfig(target_modules="all-linear"))
    record = {"source": str(base), "revision": None, "digest": find_model(str(base)).digest}
    artifact = artifacts.register("old", tmp_path / "old", kind="adapter", base=record)
    served = read_adapter_folder(artifacts.checkout(artifact), load_empty_model(base))
    assert_logits(load_with_peft(base, served.path), expected)
    for format in ("peft", "hf"):
        export(artifacts, artifact, tmp_path / format, format)
        card = ModelCard(artifacts, artifact, "me/old", format, tmp_path / format).render()
        assert "AutoModelForImageTextToText.from_pretrained" in card
        assert "pipeline_tag: image-text-to-text" in card
    assert_logits(load_with_peft(base, tmp_path / "peft"), expected)
    assert_logits(load_model(tmp_path / "hf", "float32"), expected)
    request = ImportRequest(str(tmp_path / "hf"), "merged")
    merged = import_artifact(artifacts, request, check_served=read_adapter_folder).artifact
    assert ImageProcessor.find(artifacts.checkout(merged)).digest == ImageProcessor.find(base).digest


@pytest.mark.slow
def test_a_foreign_adapter_with_experts_is_imported_under_the_new_names(family, tmp_path):
    base, artifacts = family("qwen3_5_moe"), Artifacts(open_store(str(tmp_path / "store")))
    config = LoraConfig(target_modules=["q_proj"], target_parameters=["experts.gate_up_proj", "experts.down_proj"])
    expected = save_text_only(base, tmp_path / "old", config)
    result = import_artifact(artifacts, ImportRequest(str(tmp_path / "old"), "old"), check_served=read_adapter_folder)
    assert ["renamed" in note for note in result.notes] == [True]
    assert_logits(load_with_peft(base, artifacts.checkout(result.artifact)), expected)


def test_weights_of_an_unknown_layer_are_not_ignored(family, tmp_path):
    base = family("qwen3_5")
    save_text_only(base, tmp_path / "old", LoraConfig(target_modules=["q_proj"]))
    tensors = {
        key.replace(".layers.", ".blocks."): value for key, value in load_file(tmp_path / "old" / WEIGHTS).items()
    }
    save_file(tensors, tmp_path / "old" / WEIGHTS)
    with pytest.raises(ArtifactError, match=r"no layer for `model\.blocks\.1"):
        find_adapter(str(tmp_path / "old"), find_model(str(base)))
