"""The dtypes of a merge, and adapters that cannot be merged: whatever PEFT raises, the error names their folder."""

from __future__ import annotations

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file

from lmray.errors import ArtifactError
from lmray.models.loading import lazy_model
from lmray.models.loading import merge_to_disk as module
from lmray.models.loading.merge_to_disk import write_merged
from lmray.testing.tiny import tiny_adapter_folder

SPOILT = {
    "not a number": (lambda tensor: tensor * torch.nan, "NaN"),
    "another shape": (lambda tensor: torch.zeros(3, 5), "Error"),
}


@pytest.mark.parametrize(("corrupt", "message"), SPOILT.values(), ids=SPOILT)
def test_unmergeable_adapter_is_named(tiny_model, tmp_path, corrupt, message):
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    weights = adapter / "adapter_model.safetensors"
    save_file({name: corrupt(tensor) for name, tensor in load_file(weights).items()}, weights)
    with pytest.raises(ArtifactError, match=rf"adapter: cannot be merged: .*{message}"):
        write_merged(tiny_model, adapter, tmp_path / "merged")
    assert not (tmp_path / "merged").exists()


def test_out_of_memory_is_not_blamed_on_the_adapter(tiny_model, tmp_path, monkeypatch):
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)

    def full(*args, **kwargs):
        raise torch.OutOfMemoryError("out of memory")

    monkeypatch.setattr(module.PeftModel, "from_pretrained", full)
    with pytest.raises(torch.OutOfMemoryError):
        write_merged(tiny_model, adapter, tmp_path / "merged")


@pytest.mark.parametrize("full_load_reason", [None, "it is loaded whole"])
def test_auto_keeps_the_tensors_that_the_base_stores_in_float32(tiny_model, tmp_path, monkeypatch, full_load_reason):
    base = shutil.copytree(tiny_model, tmp_path / "base")
    stored = {name: tensor.bfloat16() for name, tensor in load_file(base / "model.safetensors").items()}
    norm = "model.norm.weight"
    stored[norm] = torch.rand(stored[norm].shape)
    save_file(stored, base / "model.safetensors", {"format": "pt"})
    config = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(json.dumps(config | {"dtype": "bfloat16"}))
    adapter = tiny_adapter_folder(base, tmp_path / "adapter", seed=1)
    monkeypatch.setattr(lazy_model, "find_full_load_reason", lambda *_: full_load_reason)

    write_merged(base, adapter, tmp_path / "auto")
    merged = load_file(tmp_path / "auto" / "model.safetensors")
    assert all(merged[name].dtype == tensor.dtype for name, tensor in stored.items())
    assert torch.equal(merged[norm], stored[norm])
    assert json.loads((tmp_path / "auto" / "config.json").read_text())["dtype"] == "bfloat16"

    write_merged(base, None, tmp_path / "cast", dtype="bfloat16")
    assert load_file(tmp_path / "cast" / "model.safetensors")[norm].dtype == torch.bfloat16
