"""Importing adapters and models saved by stock PEFT and `transformers`: validation, registration and usage notes."""

from __future__ import annotations

import json
import shutil
from itertools import product

import pytest
import torch
from peft import IA3Config, LoraConfig, PeftModel, PolyConfig, PromptTuningConfig, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.errors import ArtifactError
from lmray.models.importing import adapter as module
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.source import find_model
from lmray.store.artifacts.fingerprints import FINGERPRINTS_FILE, get_fingerprints_key, read_model_fingerprints
from lmray.store.run_folder import RunFolder
from lmray.testing.families import tiny_family_folder
from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer

WEIGHTS = "adapter_model.safetensors"
CAUSAL = {"task_type": "CAUSAL_LM"}


def change(folder, **fields):
    path = folder / "adapter_config.json"
    path.write_text(json.dumps(json.loads(path.read_text(encoding="utf-8")) | fields), encoding="utf-8")


def test_trainer_files_are_not_imported(trained, adding, tiny_model):
    folder = trained()
    tiny_tokenizer().save_pretrained(folder)
    for name in ("optimizer.pt", "trainer_state.json", "training_args.bin", "all_results.json"):
        (folder / name).write_text("no pickle, no JSON")
    (folder / "runs").mkdir()
    added = adding(folder)
    tokenizer = {"tokenizer.json", "tokenizer_config.json", "chat_template.jinja"}
    assert set(added.artifact.files) == {"adapter_config.json", WEIGHTS} | tokenizer
    assert added.artifact.base == {
        "source": str(tiny_model),
        "revision": None,
        "digest": find_model(str(tiny_model)).digest,
    }
    assert added.artifact.origin == {"source": str(folder)} and added.notes == ()


def test_reimport_gives_the_same_version(trained, adding, artifacts, tmp_path):
    first = adding(trained()).artifact
    copy = shutil.copytree(tmp_path / "made", tmp_path / "copy")
    assert adding(copy).artifact == first and len(artifacts.versions("outside")) == 1


@pytest.mark.parametrize("kind", ["adapter", "model"])
def test_result_of_a_run_keeps_the_rows_that_it_was_trained_on(kind, trained, adding, artifacts, tiny_model, tmp_path):
    parent = adding(trained(), "parent").artifact
    assert read_model_fingerprints(artifacts, parent.ref) == []
    artifacts.store.put(get_fingerprints_key(parent), b"earlier.")

    run = tmp_path / "run"
    folder = trained(folder="run/adapter") if kind == "adapter" else shutil.copytree(tiny_model, run / "model")
    RunFolder(run).write_result({"details": {"parents": [parent.ref]}})
    (run / FINGERPRINTS_FILE).write_bytes(b"cut")
    with pytest.raises(ArtifactError, match="is damaged"):
        adding(folder)
    assert not artifacts.store.list("artifacts/outside/versions")

    (run / FINGERPRINTS_FILE).write_bytes(b"its own.")
    version = adding(folder).artifact
    shutil.rmtree(run)
    assert read_model_fingerprints(artifacts, version.ref) == [b"its own.earlier."]


def test_single_checkpoint_is_imported_and_of_several_the_last_is_suggested(trained, adding):
    run = trained(folder="run/checkpoint-9").parent
    assert adding(run).notes == ("checkpoint-9 is the only checkpoint, and was imported",)
    trained(folder="run/checkpoint-10")
    with pytest.raises(ArtifactError, match="2 checkpoints: checkpoint-9, checkpoint-10") as caught:
        adding(run)
    assert f"`lmray artifacts add {run}/checkpoint-10 --name outside`" in str(caught.value)
    trained(folder="run")
    assert adding(run).notes == (), "the adapter itself is the end of the run"


def test_pickled_weights_are_rejected_with_a_conversion_command(trained, adding):
    folder = trained(safe_serialization=False)
    with pytest.raises(ArtifactError, match=r"pickled weights, adapter_model\.bin") as caught:
        adding(folder)
    program, then = caught.value.hint.partition("python -c '")[2].split("' && ")
    exec(program)  # as it would be pasted
    assert then == f"lmray artifacts add {folder} --name outside" and adding(folder).artifact.kind == "adapter"


def _halved(folder):
    data = (folder / WEIGHTS).read_bytes()
    (folder / WEIGHTS).write_bytes(data[: len(data) // 2])


def _changed(folder, change):
    save_file(change(load_file(folder / WEIGHTS)), folder / WEIGHTS)


SPOILT = {
    "half": (_halved, "not a complete safetensors file"),
    "empty": (lambda folder: (folder / WEIGHTS).write_bytes(b""), "not a complete safetensors file"),
    "lost": (lambda folder: _changed(folder, lambda all: dict(list(all.items())[1:])), "lacks 1 of 8 tensors"),
    "more": (
        lambda folder: _changed(folder, lambda all: all | {"x": next(iter(all.values())).clone()}),
        "`x`, which adapter_config.json does not declare",
    ),
    "no number": (
        lambda folder: _changed(folder, lambda all: {name: one / 0 for name, one in all.items()}),
        "NaN or infinity",
    ),
    "a config cut short": (lambda folder: (folder / "adapter_config.json").write_text("{"), "is corrupt"),
    "another task": (lambda folder: change(folder, task_type="SEQ_CLS"), "is for the task SEQ_CLS"),
    "an unknown kind": (lambda folder: change(folder, peft_type="NEW"), "`peft_type` is 'NEW'"),
    "made of others": (lambda folder: change(folder, peft_type="XLORA"), "`peft_type` is 'XLORA'"),
    "other modules": (lambda folder: change(folder, target_modules=["wqkv"]), "(?i)target modules"),
}


@pytest.mark.parametrize(("corrupt", "message"), SPOILT.values(), ids=SPOILT)
def test_corrupt_adapter_is_rejected(trained, adding, artifacts, corrupt, message):
    folder = trained()
    corrupt(folder)
    with pytest.raises(ArtifactError, match=message):
        adding(folder)
    assert artifacts.names() == []


def test_adapter_of_another_model_is_rejected_with_a_matching_base(trained, adding, tiny_model, tmp_path):
    other = tiny_model_folder(tmp_path / "other", hidden_size=64)
    folder = trained()
    adding(folder, "known")
    with pytest.raises(ArtifactError, match=r"has shape \[4, 32\], not \[4, 64\]") as caught:
        adding(folder, base=str(other))
    assert f"allowed: an adapter of `{other}`" in str(caught.value)
    assert f"`lmray artifacts add {folder} --name outside --base {tiny_model}`" in caught.value.hint


def test_missing_base_is_rejected_with_a_command(trained, adding, tiny_model):
    folder = trained()
    change(folder, base_model_name_or_path="/data/mine/llama")
    with pytest.raises(ArtifactError, match="was trained on `/data/mine/llama`, which is not available") as caught:
        adding(folder)
    assert caught.value.hint == (
        f"specify the model that it was trained on: `lmray artifacts add {folder} --name outside --base MODEL`"
    )
    change(folder, base_model_name_or_path=None)
    with pytest.raises(ArtifactError, match="names no base model"):
        adding(folder)
    assert adding(folder, base=str(tiny_model)).artifact.base["source"] == str(tiny_model)


def test_relative_base_is_found_from_another_directory(trained, adding, tiny_model, monkeypatch):
    monkeypatch.chdir(tiny_model.parent)
    assert adding(trained(), base="model").artifact.base["source"] == str(tiny_model)


def test_resized_base_is_reported(trained, adding, tiny_model):
    folder = trained(tokens=270)
    with pytest.raises(ArtifactError, match=r"was trained with 270 tokens, and .* has 264") as caught:
        adding(folder)
    assert "m.resize_token_embeddings(270)" in caught.value.hint


OTHERS = {
    "dora": (LoraConfig(r=4, target_modules=["q_proj"], use_dora=True, **CAUSAL), True, "uses `use_dora`"),
    "modules": (LoraConfig(target_modules=["q_proj"], modules_to_save=["norm"], **CAUSAL), True, "`modules_to_save`"),
    "ia3": (IA3Config(**CAUSAL), True, "`peft_type` is 'IA3'"),
    "never merged": (PolyConfig(target_modules=["q_proj"], **CAUSAL), False, "'POLY'"),
    "prompt": (PromptTuningConfig(num_virtual_tokens=4, **CAUSAL), False, "`peft_type` is 'PROMPT_TUNING'"),
}


@pytest.mark.parametrize(("config", "merges", "reason"), OTHERS.values(), ids=OTHERS)
def test_adapter_unsupported_by_multi_lora_is_imported_with_a_note(
    trained, adding, tiny_model, tmp_path, config, merges, reason
):
    folder = trained(config)
    (note,) = adding(folder).notes
    assert reason in note and ("merged: true" in note) == merges
    if merges:
        write_merged(tiny_model, folder, tmp_path / "merged")
        assert find_model(str(tmp_path / "merged")).digest != find_model(str(tiny_model)).digest


def test_adapter_types_that_need_weights_get_them(trained, adding, monkeypatch):
    folder, built = trained(), []

    def get(model, config):
        built.append(next(model.parameters()).device.type)
        if built[-1] == "meta":
            raise NotImplementedError("Cannot copy out of meta tensor; no data!")
        return get_peft_model(model, config)

    monkeypatch.setattr(module, "get_peft_model", get)
    assert adding(folder).artifact.kind == "adapter" and built == ["meta", "cpu"]


def test_full_model_is_imported_without_trainer_files(adding, tiny_model, tmp_path):
    folder = shutil.copytree(tiny_model, tmp_path / "whole")
    for name in ("optimizer.pt", "training_args.bin", "README.md"):
        (folder / name).write_text("x")
    shutil.copy(folder / "model.safetensors", folder / "consolidated.safetensors")
    added = adding(folder)
    assert added.artifact.kind == "model" and set(added.artifact.files) == {path.name for path in tiny_model.iterdir()}
    assert find_model("artifact:outside").digest == find_model(str(tiny_model)).digest


def test_full_model_with_missing_weights_is_rejected(adding, tiny_model, tmp_path):
    folder = shutil.copytree(tiny_model, tmp_path / "whole")
    weights = load_file(folder / "model.safetensors")
    part = {name: tensor for name, tensor in weights.items() if "layers.1" not in name}
    save_file(part, folder / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(ArtifactError, match=r"has .* of .* parameters"):
        adding(folder)
    (folder / "model.safetensors").rename(folder / "pytorch_model.bin")
    with pytest.raises(ArtifactError, match=r"pytorch_model\.bin, which may run code"):
        adding(folder)


def test_source_without_adapter_or_model_is_rejected(adding, tmp_path):
    (tmp_path / "notes.txt").write_text("x")
    with pytest.raises(ArtifactError, match=r"no adapter and no model, found notes\.txt"):
        adding(tmp_path)
    with pytest.raises(ArtifactError, match="no such folder") as caught:
        adding("someone/adapter")
    assert "lmray artifacts add hf:someone/adapter --name outside" in caught.value.hint
    with pytest.raises(ArtifactError, match="s3://bucket/adapter: is in a bucket"):
        adding("s3://bucket/adapter")
    with pytest.raises(ArtifactError, match="names a version"):
        adding(tmp_path, "name@production")


@pytest.mark.parametrize(
    ("family", "layer", "names"),
    [("qwen3_moe", "mlp", ("gate_proj", "up_proj", "down_proj")), ("mixtral", "block_sparse_moe", ("w1", "w3", "w2"))],
)
def test_factors_per_expert_are_merged_as_peft_loads_them(adding, artifacts, tmp_path, family, layer, names):
    base, tensors = tiny_family_folder(tmp_path / "base", "qwen3_moe"), {}
    if family == "mixtral":
        sizes = {"hidden_size": 32, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 8}
        AutoModelForCausalLM.from_config(AutoConfig.for_model(family, vocab_size=320, **sizes)).save_pretrained(base)
    model = AutoModelForCausalLM.from_pretrained(base)
    num_experts, hidden, inner = model.model.layers[0].mlp.experts.down_proj.shape
    for index, expert, name in product(range(2), range(num_experts), names):
        key = f"base_model.model.model.layers.{index}.{layer}.experts.{expert}.{name}"
        inputs, outputs = (inner, hidden) if name == names[2] else (hidden, inner)
        tensors |= {f"{key}.lora_A.weight": torch.randn(4, inputs), f"{key}.lora_B.weight": torch.randn(outputs, 4)}
    LoraConfig(r=4, target_modules=list(names), base_model_name_or_path=str(base)).save_pretrained(tmp_path / "old")
    save_file(tensors, tmp_path / "old" / "adapter_model.safetensors")
    ids = torch.arange(5, 25)[None]
    before, expected = model(ids).logits, PeftModel.from_pretrained(model, tmp_path / "old")(ids).logits
    stored = artifacts.checkout(adding(tmp_path / "old").artifact)
    assert read_adapter_folder(stored, AutoModelForCausalLM.from_pretrained(base)).tensors
    write_merged(base, stored, tmp_path / "merged")
    torch.testing.assert_close(AutoModelForCausalLM.from_pretrained(tmp_path / "merged")(ids).logits, expected)
    assert not torch.allclose(before, expected, atol=1e-2)
