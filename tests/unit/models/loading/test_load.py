"""Weights are loaded straight onto the requested device; the meta device stands in for a GPU."""

from __future__ import annotations

import pytest
import torch
from transformers import PreTrainedModel

from lmray.errors import ArtifactError
from lmray.inference.engines._native.loading import load_model_for_engine
from lmray.inference.engines.native import Native
from lmray.models.kinds import CausalLm
from lmray.models.loading.load import has_template, load_model


@pytest.fixture
def kernelized(monkeypatch) -> list[str]:
    """Devices for which `transformers` looks up Hub kernels."""
    asked: list[str] = []
    monkeypatch.setattr("transformers.modeling_utils.kernelize", lambda model, **_: asked.append(model.device.type))
    return asked


def test_gpu_weights_bypass_host_memory(tiny_model, monkeypatch):
    """Otherwise eight workers on a node would hold eight copies there."""
    moved: list[torch.device] = []
    monkeypatch.setattr(PreTrainedModel, "to", lambda model, *_, **__: moved.append(model.device) or model)
    model = load_model_for_engine(Native(), tiny_model, dtype="bfloat16", device="meta")
    assert {one.device.type for one in (*model.parameters(), *model.buffers())} == {"meta"}
    assert not moved or {one.type for one in moved} == {"meta"}, "it was on the CPU first"


def test_default_device_is_cpu(tiny_model):
    model = load_model(tiny_model, "float32")
    assert {one.device.type for one in (*model.parameters(), *model.buffers())} == {"cpu"}


def test_hub_kernels_are_never_fetched(tiny_model, kernelized):
    model = load_model(tiny_model, "float32")
    model.train().eval()
    assert not kernelized


def test_gpu_out_of_memory_is_not_masked(tiny_model, monkeypatch):
    def full(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 14.96 GiB.")

    monkeypatch.setattr(CausalLm.auto_class, "from_pretrained", full)
    with pytest.raises(torch.OutOfMemoryError):
        load_model(tiny_model, "float32", device="cuda")


def test_template_file_is_detected_without_loading_the_tokenizer(tmp_path):
    (tmp_path / "chat_template.jinja").write_text("{{ messages }}")
    assert has_template(tmp_path)
    (tmp_path / "chat_template.jinja").write_text("")
    with pytest.raises(ArtifactError):
        has_template(tmp_path)
