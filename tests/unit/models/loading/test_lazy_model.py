"""Merges and exports that read a weight at a time write the files of those that load the model, in less memory."""

from __future__ import annotations

import weakref

import pytest
import torch
from peft import IA3Config, LNTuningConfig, LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from torch.utils._python_dispatch import TorchDispatchMode

from lmray.components.adapters.lora import Lora
from lmray.models.exporting import fidelity
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.loading import lazy_model
from lmray.models.loading.load import load_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.store.storage.files import folder_digests
from lmray.testing.families import tiny_family_folder
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder

TARGETS = ["q_proj", "down_proj"]
CONFIGS = {
    "dora": LoraConfig(target_modules=TARGETS, use_dora=True),
    "biases": LoraConfig(target_modules=TARGETS, bias="all", lora_bias=True),
    "tokens": LoraConfig(target_modules=TARGETS, trainable_token_indices=[3, 5]),
    "own head": LoraConfig(target_modules=TARGETS, modules_to_save=["lm_head"]),
    "olora": LoraConfig(target_modules=TARGETS, init_lora_weights="olora"),
    "ia3": IA3Config(target_modules=TARGETS, feedforward_modules=["down_proj"]),
    "norms": LNTuningConfig(target_modules=["input_layernorm"]),
}


@torch.no_grad()
def perturb(model):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.add_(0.1 * torch.randn_like(parameter))
    return model


def assert_streamed_equals_whole(base, adapter, folder, monkeypatch):
    write_merged(base, adapter, folder / "streamed", dtype="bfloat16")
    monkeypatch.setattr(lazy_model, "find_full_load_reason", lambda *_: "the test says so")
    write_merged(base, adapter, folder / "whole", dtype="bfloat16")
    assert folder_digests(folder / "streamed") == folder_digests(folder / "whole")


@pytest.mark.integration
@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
def test_streamed_merge_writes_the_same_files(config, tmp_path, monkeypatch):
    base = tiny_model_folder(tmp_path / "base", attention_bias=True, mlp_bias=True)
    perturb(get_peft_model(load_model(base, "float32"), config)).save_pretrained(tmp_path / "adapter")
    assert_streamed_equals_whole(base, tmp_path / "adapter", tmp_path, monkeypatch)


@pytest.mark.integration
def test_streamed_merge_of_experts_writes_the_same_files(tmp_path, monkeypatch):
    base, lora = tiny_family_folder(tmp_path / "base", "qwen3_moe"), Lora()
    lora.save(perturb(lora.attach(load_model(base, "float32"), seed=0)), tmp_path / "adapter")
    assert_streamed_equals_whole(base, tmp_path / "adapter", tmp_path, monkeypatch)


def test_model_that_cannot_stream_is_loaded_whole_with_a_warning(tmp_path, monkeypatch):
    weights = load_file(tiny_model_folder(tmp_path) / "model.safetensors")
    weights["lm_head.weight"] = weights["model.embed_tokens.weight"].clone()
    save_file(weights, tmp_path / "model.safetensors", {"format": "pt"})
    warnings = []
    monkeypatch.setattr(lazy_model.logger, "warning", lambda text, *values: warnings.append(text % values))
    assert not lazy_model.load_lazy_model(tmp_path, "float32").has_lazy_weights
    assert len(warnings) == 1 and "lm_head.weight" in warnings[0]


@pytest.mark.integration
def test_chunks_change_neither_logits_nor_gguf(tiny_model, tmp_path, monkeypatch):
    ids = torch.arange(20)[None]
    write_gguf(tiny_model, tmp_path / "whole.gguf", type="q8_0", name="model")
    monkeypatch.setattr(lazy_model, "CHUNK_ELEMENTS", 500)
    write_gguf(tiny_model, tmp_path / "chunks.gguf", type="q8_0", name="model")
    assert (tmp_path / "chunks.gguf").read_bytes() == (tmp_path / "whole.gguf").read_bytes()
    lazy = lazy_model.load_lazy_model(tiny_model, "float32")
    with lazy.activate():
        logits = lazy.model(ids).logits
    torch.testing.assert_close(logits, load_model(tiny_model, "float32")(ids).logits)


class PeakMemory(TorchDispatchMode):
    """The most bytes that the tensors which operators took or gave held at one time."""

    def __init__(self):
        super().__init__()
        self.peak_bytes = 0
        self._alive = weakref.WeakSet()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        tensors = [value for value in (*args, result) if isinstance(value, torch.Tensor) and not value.is_meta]
        if any(tensor.untyped_storage().nbytes() > 4096 for tensor in tensors):
            self._alive.update(tensor.untyped_storage() for tensor in tensors)
            self.peak_bytes = max(self.peak_bytes, sum(storage.nbytes() for storage in self._alive))
        return result


@pytest.mark.slow
def test_merge_and_gguf_hold_at_most_a_quarter_of_the_model(tmp_path):
    base = tiny_model_folder(tmp_path / "base", hidden_size=256, intermediate_size=512, num_hidden_layers=8)
    adapter = tiny_adapter_folder(base, tmp_path / "adapter", seed=1, r=1)
    with PeakMemory() as memory:
        write_merged(base, adapter, tmp_path / "merged")
        write_gguf(tmp_path / "merged", tmp_path / "model.gguf", type="f16", name="model")
        fidelity.Comparison(tmp_path / "merged", [[5, 6, 7, 8]]).measure(tmp_path / "model.gguf")
    assert 0 < memory.peak_bytes < (base / "model.safetensors").stat().st_size / 4
