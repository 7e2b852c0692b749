"""Validation of adapter folders."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from lmray.errors import ArtifactError
from lmray.inference.engines._native.adapters import PeftAdapterBank
from lmray.models.loading.adapter_folder import (
    CONFIG,
    MAX_RANK,
    WEIGHTS,
    check_adapter_folder,
    describe_base,
    read_adapter_folder,
)

Q_PROJ = "base_model.model.model.layers.0.self_attn.q_proj.lora_{}.weight"


@pytest.fixture
def folder(adapter_folders, tmp_path) -> Path:
    return Path(shutil.copytree(adapter_folders["a"], tmp_path / "adapter"))


def set_config(folder: Path, **changes) -> None:
    fields = json.loads((folder / CONFIG).read_text())
    (folder / CONFIG).write_text(json.dumps(fields | changes))


def set_tensors(folder: Path, **changes: torch.Tensor | None) -> None:
    tensors = {**load_file(folder / WEIGHTS), **changes}
    save_file({name: tensor for name, tensor in tensors.items() if tensor is not None}, folder / WEIGHTS)


def refused(folder: Path, model) -> str:
    with pytest.raises(ArtifactError) as caught:
        read_adapter_folder(folder, model)
    with pytest.raises(ArtifactError) as without_torch:
        check_adapter_folder(folder, describe_base(model))
    assert str(without_torch.value) == str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16, torch.float64])
def test_weights_that_are_read_without_torch_are_the_same(folder, model, dtype):
    tensors = {name: tensor.to(dtype) for name, tensor in load_file(folder / WEIGHTS).items()}
    set_tensors(folder, **tensors)
    found = check_adapter_folder(folder, describe_base(model)).read_weights()
    expected = {name: tensor.float().tolist() for name, tensor in tensors.items()}
    assert {name: values.tolist() for name, values in found} == expected


def test_layers_cannot_be_selected_beside_a_regular_expression(folder, model):
    set_config(folder, target_modules=".*_proj", layers_to_transform=[0])
    assert "needs a list of `target_modules`" in refused(folder, model)


def test_valid_folder_is_read(folder, model):
    found = read_adapter_folder(folder, model)
    assert found.config.r == 4
    assert found.tensors.keys() == load_file(folder / WEIGHTS).keys()


def test_peft_metadata_of_a_taskless_base_is_accepted(folder, model):
    set_config(folder, task_type=None, auto_mapping={"base_model_class": "LlamaForCausalLM", "parent_library": "x"})
    assert read_adapter_folder(folder, model).config.r == 4


def test_pickled_weights_are_rejected(folder, model):
    (folder / WEIGHTS).rename(folder / "adapter_model.bin")
    assert "adapter_model.bin, which may run code" in refused(folder, model)


@pytest.mark.parametrize("content", [None, "{", "[]"])
def test_missing_or_corrupt_config_is_rejected(folder, model, content):
    (folder / CONFIG).unlink()
    if content is not None:
        (folder / CONFIG).write_text(content)
    assert CONFIG in refused(folder, model)


def test_invalid_safetensors_are_rejected(folder, model):
    (folder / WEIGHTS).write_bytes(b"\x80\x04 not tensors")
    assert "not a safetensors file" in refused(folder, model)


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({"peft_type": "IA3"}, "`peft_type` is 'IA3'"),
        ({"use_dora": True}, "uses `use_dora`"),
        ({"modules_to_save": ["lm_head"]}, "uses `modules_to_save`"),
        ({"a_new_thing": 1}, "uses `a_new_thing`"),
        ({"bias": "all"}, "`bias` is 'all'"),
        ({"init_lora_weights": "pissa_niter_16"}, "which changed the base model's weights too"),
        ({"r": 10**6}, f"allowed: 1 to {MAX_RANK}"),
        ({"r": "8"}, "`r` is '8'"),
        ({"lora_alpha": None}, "`lora_alpha`: Input should be a valid number"),
        ({"lora_alpha": float("nan")}, "`lora_alpha`: Input should be a finite number"),
        ({"rank_pattern": {"q_proj": 0}}, "`rank_pattern`: Input should be greater than or equal to 1"),
        ({"rank_pattern": {"(q_proj": 2}}, "'(q_proj' is not a regular expression"),
        ({"alpha_pattern": {"q_proj": None}}, "`alpha_pattern`: Input should be a valid number"),
        ({"target_modules": "(q_proj"}, "'(q_proj' is not a regular expression"),
        ({"layers_pattern": "h", "layers_to_transform": None}, "not a LoRA config"),
    ],
)
def test_unsupported_settings_are_rejected(folder, model, changes, found):
    set_config(folder, **changes)
    assert found in refused(folder, model)


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({Q_PROJ.format("A"): torch.zeros(4, 33)}, "has shape [4, 33]\n  allowed: [rank, 32]"),
        ({Q_PROJ.format("B"): torch.zeros(33, 4)}, "has shape [33, 4]\n  allowed: [32, rank]"),
        ({Q_PROJ.format("A"): torch.zeros(MAX_RANK + 1, 32)}, f"rank up to {MAX_RANK}"),
        ({Q_PROJ.format("A"): torch.zeros(4, 8, 4)}, "has shape [4, 8, 4]"),
        ({Q_PROJ.format("A").replace("layers.0", "layers.9"): torch.zeros(4, 32)}, "no linear layer `model.layers.9"),
        ({"base_model.model.model.embed_tokens.lora_A.weight": torch.zeros(4, 32)}, "no linear layer"),
        ({"base_model.model.lm_head.weight": torch.zeros(264, 32)}, "not a LoRA weight"),
        ({Q_PROJ.format("A"): torch.full((4, 32), float("nan"))}, "NaN or infinity"),
    ],
)
def test_tensors_of_another_model_are_rejected(folder, model, changes, found):
    set_tensors(folder, **changes)
    assert found in refused(folder, model)


def test_file_without_tensors_is_rejected(folder, model):
    save_file({}, folder / WEIGHTS)
    assert "no weights" in refused(folder, model)


@pytest.mark.parametrize("attached_before", [False, True])
def test_mismatched_weights_leave_the_model_unchanged(folder, adapter_folders, model, attached_before):
    set_tensors(folder, **{Q_PROJ.format("A"): None})
    bank = PeftAdapterBank(model)
    if attached_before:
        bank.add("b", read_adapter_folder(adapter_folders["b"], bank.base))
    with pytest.raises(ArtifactError, match=r"`.*q_proj\.lora_A\.weight` \[4, 32\]"):
        bank.add("a", read_adapter_folder(folder, bank.base))
    assert bank.handles == (("b",) if attached_before else ())
    assert (bank.peft is not None) == attached_before


def test_failed_weight_loading_leaves_the_model_unchanged(folder, model, monkeypatch):
    bank, found = PeftAdapterBank(model), read_adapter_folder(folder, model)
    with monkeypatch.context() as patched:
        patched.setattr("lmray.inference.engines._native.adapters.set_peft_model_state_dict", fail)
        with pytest.raises(MemoryError):
            bank.add("a", found)
    assert bank.handles == () and bank.peft is None
    bank.add("a", found)
    assert bank.handles == ("a",)


def fail(*args, **kwargs):
    raise MemoryError("no room")


def test_config_without_matching_targets_is_rejected(folder, model):
    set_config(folder, target_modules=["no_such_layer"])
    bank = PeftAdapterBank(model)
    with pytest.raises(ArtifactError, match="cannot be attached: Target modules"):
        bank.add("a", read_adapter_folder(folder, bank.base))
