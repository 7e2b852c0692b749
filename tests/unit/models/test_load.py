"""Weights are read onto the device that is named; the meta device stands for a GPU."""

from __future__ import annotations

import pytest
import torch
from transformers import PreTrainedModel

from lmray.engines._native.loading import load_for
from lmray.engines.native import Native
from lmray.errors import ArtifactError
from lmray.models.loading import load
from lmray.models.loading.load import has_template, load_model


@pytest.fixture
def kernelized(monkeypatch) -> list[str]:
    """Devices that `transformers` looks for other people's kernels for."""
    asked: list[str] = []
    monkeypatch.setattr("transformers.modeling_utils.kernelize", lambda model, **_: asked.append(model.device.type))
    return asked


def test_no_weight_of_a_model_for_a_gpu_is_kept_in_main_memory(tiny_model, monkeypatch):
    """Eight workers of a node would hold eight models there."""
    moved: list[torch.device] = []
    monkeypatch.setattr(PreTrainedModel, "to", lambda model, *_, **__: moved.append(model.device) or model)
    model = load_for(Native(), tiny_model, dtype="bfloat16", device="meta")
    assert {one.device.type for one in (*model.parameters(), *model.buffers())} == {"meta"}
    assert not moved or {one.type for one in moved} == {"meta"}, "it was on the CPU first"


def test_where_no_device_is_named_weights_are_on_the_cpu(tiny_model):
    model = load_model(tiny_model, "float32")
    assert {one.device.type for one in (*model.parameters(), *model.buffers())} == {"cpu"}


def test_no_kernel_is_fetched_from_a_hub_to_run_in_place_of_a_models_own_code(tiny_model, kernelized):
    model = load_model(tiny_model, "float32")
    model.train().eval()
    assert not kernelized


def test_a_gpu_without_room_for_the_weights_is_told_as_that(tiny_model, monkeypatch):
    def full(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 14.96 GiB.")

    monkeypatch.setattr(load.AutoModelForCausalLM, "from_pretrained", full)
    with pytest.raises(torch.OutOfMemoryError):
        load_model(tiny_model, "float32", device="cuda")


def test_a_template_in_a_file_of_its_own_is_seen_without_the_tokenizer(tmp_path):
    (tmp_path / "chat_template.jinja").write_text("{{ messages }}")
    assert has_template(tmp_path)
    (tmp_path / "chat_template.jinja").write_text("")
    with pytest.raises(ArtifactError):
        has_template(tmp_path)
