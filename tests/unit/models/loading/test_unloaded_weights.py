"""What writes a full model keeps the tensors of its base that `transformers` does not load, or says what it drops."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.components.adapters.full import Full
from lmray.components.pruning.depth import drop_layers
from lmray.models.exporting import compressed_tensors
from lmray.models.loading import lazy_model, weight_files
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.unloaded_weights import find_unloaded_weights
from lmray.models.loading.weight_files import ModelWriter, save_model
from lmray.testing.tiny import tiny_adapter_folder, tiny_tokenizer

FIELD = "num_nextn_predict_layers"
MTP = {
    "mtp.fc.weight": torch.linspace(-1, 1, 12).view(3, 4).bfloat16(),
    "model.layers.2.eh_proj.weight": torch.linspace(0, 1, 6),  # as DeepSeek and GLM store theirs
}


def add_tensors(source: Path, target: Path, tensors: dict, **config) -> Path:
    shutil.copytree(source, target)
    save_file(load_file(source / "model.safetensors") | tensors, target / "model.safetensors", {"format": "pt"})
    fields = json.loads((source / "config.json").read_text()) | {FIELD: 1} | config
    (target / "config.json").write_text(json.dumps(fields))
    return target


def read_tensors(folder: Path) -> dict:
    return {key: tensor for file in folder.glob("*.safetensors") for key, tensor in load_file(file).items()}


def check_kept(folder: Path, caplog) -> None:
    tensors = read_tensors(folder)
    for key, tensor in MTP.items():
        assert tensors[key].dtype == tensor.dtype and torch.equal(tensors[key], tensor), key
    assert json.loads((folder / "config.json").read_text())[FIELD] == 1
    assert "lacks" not in caplog.text


def check_dropped(folder: Path, caplog, reason: str) -> None:
    assert not read_tensors(folder).keys() & MTP.keys()
    assert json.loads((folder / "config.json").read_text())[FIELD] == 0
    assert "lacks 2 tensors" in caplog.text and "mtp.fc.weight" in caplog.text and reason in caplog.text


@pytest.fixture
def base(tiny_model, tmp_path) -> Path:
    stale = {"model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(4)}
    return add_tensors(tiny_model, tmp_path / "base", MTP | stale)


@pytest.mark.parametrize("is_streamed", [True, False])
def test_a_merge_keeps_them_bit_for_bit(base, tiny_model, tmp_path, monkeypatch, caplog, is_streamed):
    if not is_streamed:
        monkeypatch.setattr(lazy_model, "find_full_load_reason", lambda model, folder: "a test")
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=1)
    write_merged(base, adapter, tmp_path / "merged", dtype="bfloat16")
    check_kept(tmp_path / "merged", caplog)

    write_merged(tiny_model, adapter, tmp_path / "plain", dtype="bfloat16")
    merged = read_tensors(tmp_path / "merged")
    plain = read_tensors(tmp_path / "plain")
    assert merged.keys() == plain.keys() | MTP.keys()
    assert all(torch.equal(merged[key], tensor) for key, tensor in plain.items())


def test_full_fine_tuning_keeps_them_even_when_it_saves_over_its_base(base, caplog):
    Full().save(load_model(base, "bfloat16"), base)
    check_kept(base, caplog)


def test_ranks_that_write_different_files_keep_them_and_index_them(base, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(weight_files, "MAX_FILE_BYTES", 30)
    model = load_model(base, "float32")
    state = model.state_dict()
    (target := tmp_path / "target").mkdir()
    for rank in range(2):
        ModelWriter(model, torch.float32).write(target, lambda name, _: state[name], rank=rank, num_writers=2)
    check_kept(target, caplog)
    weight_map = json.loads((target / "model.safetensors.index.json").read_text())["weight_map"]
    assert all(key in load_file(target / weight_map[key]) for key in MTP)


def test_a_pruned_model_says_that_it_drops_them_and_gets_no_removed_layer_back(base, tmp_path, caplog):
    save_model(drop_layers(load_model(base, "float32"), [0]), tmp_path / "pruned")
    check_dropped(tmp_path / "pruned", caplog, "pruned")
    assert not [key for key in read_tensors(tmp_path / "pruned") if ".layers.1." in key]


def test_a_quantized_export_says_that_it_drops_them(base, tiny_model, tmp_path, monkeypatch, caplog):
    def quantize(*_) -> int:
        add_tensors(tiny_model, tmp_path / "fp8", {}, quantization_config={"quant_method": "compressed-tensors"})
        return 0

    monkeypatch.setattr(compressed_tensors, "find_quantizer", lambda: "python")
    monkeypatch.setattr(compressed_tensors, "_run", quantize)
    compressed_tensors.write_compressed(base, tmp_path / "fp8", "fp8", [])
    check_dropped(tmp_path / "fp8", caplog, "llm-compressor")


def test_an_embedder_gets_neither_them_nor_their_announcement(base, tmp_path):
    save_model(load_model(base, "float32", pooling="embed"), tmp_path / "embedder")
    assert not [key for key in read_tensors(tmp_path / "embedder") if "mtp" in key or "lm_head" in key]
    assert json.loads((tmp_path / "embedder" / "config.json").read_text())[FIELD] == 0


def test_scales_are_not_copied_and_what_cannot_be_is_dropped_together(tiny_model, tmp_path):
    layer = "model.layers.0.mlp.up_proj"
    scales = {f"{layer}.weight_scale_inv": torch.ones(1), f"{layer}.weight.absmax": torch.ones(1)}
    cases = {
        "": {},
        "quantized": {"mtp.up_proj.weight": torch.zeros(2, 2, dtype=torch.float8_e4m3fn)},
        "vocabulary": {"model.layers.2.shared_head.head.weight": torch.zeros(7, 2)},
    }
    model = load_empty_model(tiny_model)
    for reason, tensors in cases.items():
        folder = add_tensors(tiny_model, tmp_path / f"x{reason}", MTP | scales | tensors, quantization_config={})
        model.config.name_or_path = folder
        unloaded = find_unloaded_weights(model)
        assert {*unloaded.kept, *unloaded.dropped} == {*MTP, *tensors}, reason
        assert reason in unloaded.reason and bool(unloaded.kept) == unloaded.has_mtp == (not reason)


@pytest.mark.integration
@pytest.mark.parametrize("is_streamed", [True, False])
def test_a_routers_bias_is_not_rounded(tmp_path, monkeypatch, is_streamed):
    if not is_streamed:
        monkeypatch.setattr(lazy_model, "find_full_load_reason", lambda model, folder: "a test")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "moe_intermediate_size": 8, "n_routed_experts": 8}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = AutoConfig.for_model("glm4_moe", vocab_size=320, num_hidden_layers=2, **sizes, **heads)
    model = AutoModelForCausalLM.from_config(config)
    bias = model.model.layers[1].mlp.gate.e_score_correction_bias.copy_(5 + torch.arange(8) / 1000)
    model.save_pretrained(tmp_path / "base")
    tiny_tokenizer().save_pretrained(tmp_path / "base")
    write_merged(tmp_path / "base", None, tmp_path / "merged", dtype="bfloat16")
    assert torch.equal(read_tensors(tmp_path / "merged")["model.layers.1.mlp.gate.e_score_correction_bias"], bias)
