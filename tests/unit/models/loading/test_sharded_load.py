"""A model with deferred weights equals a normally loaded one, once they are materialized."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.errors import ArtifactError, ConfigError
from lmray.models.loading import weight_files
from lmray.models.loading.load import load_config, load_model, make_model
from lmray.models.loading.sharded_load import DeferredModel, ShardedNf4Linear, find_full_load_reason
from lmray.models.loading.weight_files import ModelWriter
from lmray.models.rope import RopeScaling
from lmray.store.storage.files import folder_digests
from lmray.testing.families import tiny_family_folder
from lmray.testing.tiny import tiny_model_folder
from tests.families import FAMILIES
from tests.gpu.mxfp4 import write_mxfp4_model

SMALL = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "vocab_size": 96,
    "max_position_embeddings": 64,
}
ARCHITECTURES = {
    "llama": {"tie_word_embeddings": False, "rope_parameters": {"rope_type": "linear", "factor": 2.0}},
    "qwen3": {"tie_word_embeddings": True},
    "gemma2": {},
    "gemma3_text": {},
    "phi3": {"pad_token_id": 0},
    "gpt2": {"n_embd": 32, "n_layer": 2, "n_head": 4},
}


def folder_of(kind: str, folder, **changes):
    """A model of that architecture, saved in several files."""
    config = AutoConfig.for_model(kind, **SMALL | ARCHITECTURES[kind] | changes)
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder, max_shard_size="20KB")
    return folder


def assert_same(one: torch.nn.Module, expected: torch.nn.Module) -> None:
    for kind in ("named_parameters", "named_buffers"):
        found, wanted = (dict(getattr(model, kind)(remove_duplicate=False)) for model in (one, expected))
        assert found.keys() == wanted.keys()
        for name, tensor in wanted.items():
            assert found[name].dtype == tensor.dtype, name
            assert torch.equal(found[name], tensor), name
    assert {name for name, _ in one.named_parameters()} == {name for name, _ in expected.named_parameters()}, "ties"


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("kind", ARCHITECTURES)
def test_materialized_model_equals_loaded_model(kind, dtype, tmp_path):
    folder = folder_of(kind, tmp_path)
    deferred = DeferredModel(folder, dtype)
    assert all(one.is_meta for one in deferred.model.parameters())
    assert not any(one.is_meta for one in deferred.model.buffers())
    for block in (*deferred.model.get_decoder().children(), deferred.model):
        deferred.materialize(block, "cpu")
    whole = load_model(folder, dtype)
    assert_same(deferred.model, whole)
    assert not deferred.model.training and not any(one.requires_grad for one in deferred.model.parameters())
    assert deferred.model.config.to_dict() == whole.config.to_dict()
    assert deferred.model.config._attn_implementation == whole.config._attn_implementation
    assert deferred.model.name_or_path == whole.name_or_path
    ids = torch.tensor([[5, 6, 7, 8]])
    assert torch.equal(deferred.model(ids).logits, whole(ids).logits)


def test_attention_rope_scaling_and_generation_config_are_applied(tmp_path):
    folder = tiny_model_folder(tmp_path)
    settings = json.loads((folder / "generation_config.json").read_text(encoding="utf-8")) | {"temperature": 0.5}
    (folder / "generation_config.json").write_text(json.dumps(settings | {"do_sample": True}), encoding="utf-8")
    how: dict[str, Any] = {"attn_implementation": "eager", "rope_scaling": RopeScaling(rope_type="yarn", factor=4.0)}
    deferred = DeferredModel(folder, "float32", **how)
    deferred.materialize(deferred.model, "cpu")
    whole = load_model(folder, "float32", **how)
    assert_same(deferred.model, whole)
    assert deferred.model.config._attn_implementation == "eager"
    assert deferred.model.generation_config.to_dict() == whole.generation_config.to_dict()
    assert deferred.model.generation_config.temperature == 0.5


def test_parameter_identity_and_requires_grad_are_preserved(tiny_model):
    deferred = DeferredModel(tiny_model, "bfloat16")
    norm = deferred.model.model.norm.weight
    norm.requires_grad_(True)
    norm.data = norm.data.float()
    optimizer = torch.optim.SGD([norm], lr=1.0)
    deferred.materialize(deferred.model, "cpu")
    assert deferred.model.model.norm.weight is norm and norm.requires_grad and norm.dtype == torch.float32
    assert torch.equal(norm.data, load_model(tiny_model, "bfloat16").model.norm.weight.data.float())
    assert optimizer.param_groups[0]["params"][0].device.type == "cpu"


def test_placeholders_allocate_no_weight_memory(tiny_model):
    deferred = DeferredModel(tiny_model, "bfloat16")
    weights = list(deferred.model.parameters())
    with deferred.use_placeholders():
        assert all(one.device.type == "cpu" and one.untyped_storage().nbytes() == 2 for one in weights)
        shapes = [one.shape for one in weights]
    assert all(one.is_meta for one in weights) and [one.shape for one in weights] == shapes
    assert [id(one) for one in deferred.model.parameters()] == [id(one) for one in weights]


def full_load_reason(folder, dtype="float32") -> str | None:
    with torch.device("meta"):
        return find_full_load_reason(make_model(load_config(folder), dtype), folder)


def rewritten(folder, change):
    path = folder / "model.safetensors"
    save_file(change(load_file(path)), path, metadata={"format": "pt"})
    return folder


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda found: found, None),
        (lambda found: {**found, "model.rotary_emb.inv_freq": torch.ones(4)}, None),
        (lambda found: {name.removeprefix("model."): one for name, one in found.items()}, None),
        (lambda found: {name.replace("mlp", "ffn"): one for name, one in found.items()}, "under this name"),
        (lambda found: {**found, "lm_head.weight": found["model.embed_tokens.weight"].clone()}, "tied to"),
        (lambda found: {**found, "model.norm.weight": torch.ones(31)}, "another shape or dtype"),
        (lambda found: {**found, "model.norm.weight": torch.ones(32, dtype=torch.int8)}, "another shape or dtype"),
    ],
    ids=["as it is", "more", "no prefix", "other names", "a tied one", "another shape", "another type"],
)
def test_mismatched_tensors_need_a_full_load(change, message, tmp_path):
    found = full_load_reason(rewritten(tiny_model_folder(tmp_path), change))
    assert found is None if message is None else message in found


@pytest.mark.integration
@pytest.mark.parametrize("family", FAMILIES)
def test_every_family_is_read_weight_by_weight_and_saved_as_transformers_saves_it(family, tmp_path):
    folder = tiny_family_folder(tmp_path / "base", family)
    deferred, whole = DeferredModel(folder, "bfloat16"), load_model(folder, "bfloat16")
    for name, weight in whole.named_parameters():
        rows = slice(len(weight) // 2, len(weight))
        assert torch.equal(deferred.stored.read(name, rows).to(weight.dtype), weight[rows]), name
    deferred.materialize(deferred.model, "cpu")
    assert_same(deferred.model, whole)

    whole.save_pretrained(tmp_path / "theirs")
    (ours := tmp_path / "ours").mkdir()
    state = deferred.model.state_dict()
    ModelWriter(deferred.model, torch.bfloat16).write(ours, lambda name, _: state[name])
    assert folder_digests(ours) == folder_digests(tmp_path / "theirs")


def save_mixtral(folder):
    """Twelve experts, so that `10` must not come before `2`."""
    config = AutoConfig.for_model("mixtral", **SMALL, num_local_experts=12, num_experts_per_tok=1)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder, max_shard_size="100KB")
    return folder


def count_read_bytes() -> int:
    return int(Path("/proc/thread-self/io").read_text().split()[1])


@pytest.mark.parametrize("name", ["model.layers.1.mlp.experts.gate_up_proj", "model.embed_tokens.weight"])
def test_only_the_requested_rows_are_read(name, tmp_path):
    stored, whole = DeferredModel(save_mixtral(tmp_path), "float32").stored, load_model(tmp_path, "float32")
    assert torch.equal(stored.read(name), whole.get_parameter(name))
    stored.read(name, slice(0, 1))  # also the headers
    before = count_read_bytes()
    rows = stored.read(name, slice(2, 11))
    assert count_read_bytes() - before < rows.nbytes + 2 * 4096, "but for the file's buffer"
    assert torch.equal(rows, whole.get_parameter(name)[2:11])


def test_a_missing_expert_needs_a_full_load(tmp_path):
    config = AutoConfig.for_model("mixtral", **SMALL, num_local_experts=3, num_experts_per_tok=1)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path)
    rewritten(tmp_path, lambda found: {name: one for name, one in found.items() if "experts.1.w1" not in name})
    assert "gate_up_proj` has another shape" in full_load_reason(tmp_path)
    with pytest.raises(ArtifactError, match="gate_up_proj"):
        DeferredModel(tmp_path, "float32")


def test_mxfp4_experts_are_dequantized_row_by_row(tmp_path):
    values = write_mxfp4_model(tmp_path)
    deferred = DeferredModel(tmp_path, "float32")
    for name, expected in values.items():
        assert torch.equal(deferred.stored.read(name, slice(1, 3)).float(), expected[1:3])
    deferred.materialize(deferred.model, "cpu")
    assert_same(deferred.model, load_model(tmp_path, "float32"))
    assert "quantization_config" not in deferred.model.config.to_dict()


def test_a_large_model_is_written_as_several_files_by_any_number_of_ranks(tmp_path, monkeypatch):
    monkeypatch.setattr(weight_files, "MAX_FILE_BYTES", 100_000)
    model = load_model(save_mixtral(tmp_path / "base"), "float32")
    state, writer = model.state_dict(), ModelWriter(model, torch.float32)
    for num_writers in (1, 3):
        (folder := tmp_path / str(num_writers)).mkdir()
        for rank in range(3):
            writer.write(folder, lambda name, _: state[name], rank=rank, num_writers=num_writers)
    assert len(writer.files) > 3 and folder_digests(tmp_path / "1") == folder_digests(tmp_path / "3")
    assert_same(AutoModelForCausalLM.from_pretrained(tmp_path / "3"), model)


def test_unreadable_headers_need_a_full_load(tmp_path):
    folder = tiny_model_folder(tmp_path)
    path = folder / "model.safetensors"
    whole = path.read_bytes()
    deferred = DeferredModel(folder, "float32")
    path.write_bytes(whole[: len(whole) // 2])
    assert "headers cannot be read" in full_load_reason(folder)
    with pytest.raises(ArtifactError, match="cannot be loaded"):
        deferred.materialize(deferred.model, "cpu")
    path.unlink()
    assert "headers cannot be read" in full_load_reason(folder)


def test_nf4_skips_the_layers_that_transformers_skips(tmp_path):
    bitsandbytes = pytest.importorskip("bitsandbytes")
    sizes = SMALL | {"hidden_size": 64, "num_key_value_heads": 4, "q_lora_rank": 64, "kv_lora_rank": 64}
    heads = {"qk_rope_head_dim": 8, "qk_nope_head_dim": 8, "v_head_dim": 16, "index_head_dim": 16, "index_n_heads": 4}
    config = AutoConfig.for_model("deepseek_v32", **sizes, **heads, first_k_dense_replace=2)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path)

    deferred = DeferredModel(tmp_path, "bfloat16")
    deferred.quantize_to_nf4("cpu")
    whole = load_model(tmp_path, "bfloat16", quantization="nf4")

    found = {name for name, module in deferred.model.named_modules() if isinstance(module, ShardedNf4Linear)}
    assert found == {name for name, module in whole.named_modules() if isinstance(module, bitsandbytes.nn.Linear4bit)}
    assert type(deferred.model.get_submodule("model.layers.0.self_attn.indexer.weights_proj")) is torch.nn.Linear


def test_activations_cast_to_the_dtype_of_a_packed_weight_are_refused():
    linear = torch.nn.Linear(64, 8, device="meta")
    ShardedNf4Linear.convert(linear)
    with pytest.raises(ConfigError, match=r"casts activations to torch\.uint8"):
        linear(torch.ones(1, 64, dtype=torch.uint8))
