"""Calls that engine plug-ins make with a model and its tensors, where lmray's own replicas do without torch."""

from unittest import mock

import pytest
import torch

from lmray.errors import ArtifactError
from lmray.inference.engines._llama_cpp import launch as llama_launch
from lmray.inference.engines._remote.adapters import check_applied, check_named
from lmray.inference.engines._remote.engine import RemoteSettings, check_rank
from lmray.inference.engines._vllm import launch as vllm_launch
from lmray.inference.engines.base import Placement
from lmray.inference.engines.llama_cpp import LlamaCpp
from lmray.inference.engines.vllm import Vllm
from lmray.models.exporting.gguf_adapter import convert_adapter
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.loading.load import load_model
from lmray.testing.tiny import tiny_adapter_folder
from tests.unit.inference.engines import vllm_command


@pytest.fixture
def model(tiny_model):
    return load_model(tiny_model, "float32")


def test_adapters_are_checked_and_converted_as_tensors(tiny_model, model, tmp_path):
    adapter = read_adapter_folder(tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1), model)
    expected = adapter.tensors["base_model.model.model.layers.0.self_attn.q_proj.lora_A.weight"]
    assert torch.equal(convert_adapter(adapter.path, model)["blk.0.attn_q.weight.lora_a"], expected)
    with pytest.raises(ArtifactError, match="rank"):
        check_rank(adapter, 1)


def test_an_adapter_is_checked_for_vllm_against_a_model(tiny_model, model, tmp_path):
    adapter = read_adapter_folder(tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1), model)
    check_applied(adapter, model)
    check_named(adapter, adapter.path, model=model)

    adapter.config.target_parameters = ["mlp.router"]
    with pytest.raises(ArtifactError, match=r"mlp\.router"):
        check_applied(adapter, model=model)


def test_remote_settings_take_a_model(model):
    assert "lm_head" in RemoteSettings("mine", model, "base", mock.Mock()).model.layout.linear_sizes


def test_launch_modules_start_what_they_prepare(model, tmp_path, monkeypatch):
    monkeypatch.setattr(vllm_launch.VllmLaunch, "start", lambda launch: launch.remote.stop_token_ids)
    monkeypatch.setattr(vllm_launch.VllmLaunch, "start_server", lambda launch: launch.environment["OMP_NUM_THREADS"])
    engine = Vllm(python=str(vllm_command.install(tmp_path)))
    assert vllm_launch.start(engine, model, Placement(), stop_token_ids=(2,), threads=1) == (2,)
    assert vllm_launch.start_server(engine, model, Placement(), threads=3) == "3"

    with mock.patch.object(llama_launch, "prepare", autospec=True) as prepare:
        llama_launch.start(LlamaCpp(), model, stop_token_ids=(), threads=1, tokenizer="tokenizer")
    prepare.return_value.start.assert_called_once_with("tokenizer")
