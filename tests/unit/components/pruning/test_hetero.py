"""Models with per-layer MLP widths: saved and reloaded with equal logits, and rejected by loaders without support."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import LlamaConfig, MistralConfig, Qwen2Config

from lmray.components.pruning.depth import drop_layers
from lmray.components.pruning.record import PruningRecord
from lmray.components.pruning.shrink import build_pruned_model
from lmray.components.pruning.structure import find_structure
from lmray.errors import ArtifactError, ConfigError
from lmray.inference.engines.vllm import Vllm
from lmray.models.loading.load import load_config, load_empty_model, load_model
from lmray.models.shape import read_shape
from tests.unit.components.pruning.models import IDS, logits, make, save

COMMON: dict[str, Any] = {
    "hidden_size": 64,
    "intermediate_size": 44,
    "num_hidden_layers": 3,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "vocab_size": 97,
    "max_position_embeddings": 128,
    "rope_theta": 5000.0,
}
CONFIGS = {
    "llama, tied": lambda: LlamaConfig(**COMMON, tie_word_embeddings=True),
    "mistral": lambda: MistralConfig(**COMMON, sliding_window=None),
}
KEPT = {"groups": [[0, 1, 3], [2], [0, 3]], "channels": [[0, 5], [1], [0, 1, 2, 3, 4, 5]]}  # units of 8, the last of 4


@pytest.mark.parametrize("name", CONFIGS)
def test_reloaded_model_equals_padded_model_with_fewer_parameters(name, tmp_path: Path):
    model = make(CONFIGS[name]())
    structure = find_structure(model, block=8)
    padded = build_pruned_model(model, structure, KEPT, "padded")
    record = save(model, structure, KEPT, tmp_path, shape="hetero")
    again: Any = load_model(tmp_path, "float32")
    assert torch.allclose(logits(again), logits(padded), atol=1e-5)
    assert [layer.mlp.up_proj.out_features for layer in again.model.layers] == [12, 8, 44]
    assert record.parameters.after == again.num_parameters() < padded.num_parameters()
    assert load_empty_model(tmp_path).num_parameters() == again.num_parameters()
    assert PruningRecord.load(tmp_path) == record and record.shape == "hetero"
    assert again.generation_config.max_new_tokens == 17
    text = again.generate(IDS[:1], max_new_tokens=8, do_sample=False)
    assert torch.equal(text, padded.generate(IDS[:1], max_new_tokens=8, do_sample=False))


def test_padding_widths_to_a_multiple_keeps_logits():
    model = make(CONFIGS["mistral"]())
    structure = find_structure(model, block=8)
    narrow, wide = (build_pruned_model(model, structure, KEPT, "hetero", multiple_of=one) for one in (1, 16))
    assert [layer.mlp.up_proj.out_features for layer in wide.model.layers] == [16, 16, 44]
    assert torch.allclose(logits(wide), logits(narrow), atol=1e-5)


def test_layer_without_units_of_one_kind_is_zero_padded():
    model = make(CONFIGS["mistral"]())
    kept = {"groups": [[0], [], [1]], "channels": [[0], [1], []]}
    pruned, padded = (
        build_pruned_model(model, find_structure(model, block=8), kept, shape) for shape in ("hetero", "padded")
    )
    assert torch.allclose(logits(pruned), logits(padded), atol=1e-5)
    assert pruned.model.layers[2].mlp.up_proj.out_features == 1


def test_layer_without_any_units_is_dropped():
    model = make(CONFIGS["mistral"]())
    kept = {"groups": [[0], [], [1, 2]], "channels": [[0], [], [1, 2]]}
    pruned, padded = (
        build_pruned_model(model, find_structure(model, block=8), kept, shape) for shape in ("hetero", "padded")
    )
    assert torch.allclose(logits(pruned), logits(padded), atol=1e-5)
    assert [layer.mlp.up_proj.out_features for layer in pruned.model.layers] == [8, 16]


def test_dtype_is_preserved(tmp_path: Path):
    model = make(CONFIGS["mistral"](), torch.bfloat16)
    save(model, find_structure(model, block=8), KEPT, tmp_path, shape="hetero")
    again = load_empty_model(tmp_path)
    assert {parameter.dtype for parameter in again.parameters()} == {torch.bfloat16}


def test_config_describes_every_layer(tmp_path: Path):
    model = make(CONFIGS["llama, tied"]())
    save(model, find_structure(model, block=8), KEPT, tmp_path, shape="hetero")
    written = json.loads((tmp_path / "config.json").read_text())
    assert (written["model_type"], written["architectures"]) == ("nemotron-nas", ["DeciLMForCausalLM"])
    assert written["num_attention_heads"] == 6 and written["head_dim"] == 8
    assert [one["ffn"]["intermediate_size"] for one in written["block_configs"]] == [12, 8, 44]
    assert {one["attention"]["n_heads_in_group"] for one in written["block_configs"]} == {2}
    assert not any("ffn_mult" in one["ffn"] for one in written["block_configs"]), "it would be rounded to 256"


@pytest.mark.integration
def test_plain_transformers_rejects_it(tmp_path: Path):
    model = make(CONFIGS["llama, tied"]())
    save(model, find_structure(model, block=8), KEPT, tmp_path, shape="hetero")
    code = "import sys; from transformers import AutoConfig; AutoConfig.from_pretrained(sys.argv[1])"
    done = subprocess.run(
        [sys.executable, "-c", code, str(tmp_path)], capture_output=True, text=True, check=False, timeout=120
    )
    assert done.returncode != 0 and "nemotron-nas" in done.stderr


def test_hetero_model_can_be_pruned_again(tmp_path: Path):
    """In any shape if its widths are equal, as with a single layer; by depth in any case."""
    model = make(CONFIGS["mistral"]())
    one = {"groups": [[0, 1], [], []], "channels": [[0, 1, 2], [], []]}
    save(model, find_structure(model, block=8), one, tmp_path / "one", shape="hetero")
    alike: Any = load_model(tmp_path / "one", "float32")
    structure = find_structure(alike, block=8)
    again = {"groups": [[1]], "channels": [[0, 2]]}
    cut = [build_pruned_model(alike, structure, again, shape) for shape in ("uniform", "padded", "hetero")]
    assert [one.config.mlp_widths for one in cut] == [[16]] * 3
    assert torch.equal(logits(cut[0]), logits(cut[2]))
    save(model, find_structure(model, block=8), KEPT, tmp_path / "all", shape="hetero")
    fewer = drop_layers(load_model(tmp_path / "all", "float32"), [0, 2])
    assert fewer.config.mlp_widths == [12, 44] and logits(fewer).isfinite().all()


def test_model_with_remote_code_uses_its_own_classes(tmp_path: Path):
    model = make(CONFIGS["mistral"]())
    save(model, find_structure(model, block=8), KEPT, tmp_path, shape="hetero")
    path = tmp_path / "config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "auto_map": {"AutoConfig": "code.Theirs"}}))
    (tmp_path / "code.py").write_text(
        "from transformers import PretrainedConfig\nclass Theirs(PretrainedConfig):\n    model_type = 'nemotron-nas'\n"
    )
    with pytest.raises(ArtifactError, match="Python code"):
        load_config(tmp_path)
    assert type(load_config(tmp_path, trust_remote_code=True)).__name__ == "Theirs"


def test_vllm_rejects_it():
    model = make(CONFIGS["mistral"]())
    pruned = build_pruned_model(model, find_structure(model, block=8), KEPT, "hetero")
    with pytest.raises(ConfigError, match=r"engine.name: .*width"):
        Vllm(max_length=64).check(pruned, {})


def test_memory_plan_uses_mean_width(tmp_path: Path):
    model = make(CONFIGS["mistral"]())
    save(model, find_structure(model, block=8), KEPT, tmp_path, shape="hetero")
    assert read_shape(tmp_path).intermediate == -(-(12 + 8 + 44) // 3)


UNSUPPORTED = {
    "another architecture": lambda: Qwen2Config(**COMMON),
    "biases": lambda: LlamaConfig(**COMMON, attention_bias=True),
    "a window": lambda: MistralConfig(**COMMON, sliding_window=8),
}


@pytest.mark.parametrize("make_config", UNSUPPORTED.values(), ids=UNSUPPORTED)
def test_unsupported_configs_are_rejected(make_config):
    model = make(make_config())
    with pytest.raises(ConfigError, match=r"method.shape: .* cannot have layers of different widths") as caught:
        build_pruned_model(model, find_structure(model, block=8), KEPT, "hetero")
    assert "`shape: padded`" in str(caught.value)


CORRUPTIONS = {
    "a layer missing": (lambda blocks: blocks.pop(), r"2 layers .*3"),
    "no width": (lambda blocks: blocks[1].pop("ffn"), r"layer 1 is not supported"),
    "another number of heads": (
        lambda blocks: blocks[2]["attention"].update(n_heads_in_group=4),
        r"layer 2 is not supported",
    ),
    "no attention": (lambda blocks: blocks[0]["attention"].update(no_op=True), r"layer 0 has no attention"),
}


def test_missing_block_configs_is_reported(tmp_path: Path):
    model = make(CONFIGS["mistral"]())
    save(model, find_structure(model, block=8), KEPT, tmp_path, shape="hetero")
    path = tmp_path / "config.json"
    written = json.loads(path.read_text())
    del written["block_configs"]
    path.write_text(json.dumps(written))
    with pytest.raises(ArtifactError, match="its config has no `block_configs`"):
        load_model(tmp_path, "float32")


@pytest.mark.parametrize(("corrupt", "message"), CORRUPTIONS.values(), ids=CORRUPTIONS)
def test_unsupported_block_configs_are_reported(corrupt, message, tmp_path: Path):
    model = make(CONFIGS["mistral"]())
    save(model, find_structure(model, block=8), KEPT, tmp_path, shape="hetero")
    path = tmp_path / "config.json"
    written = json.loads(path.read_text())
    corrupt(written["block_configs"])
    path.write_text(json.dumps(written))
    with pytest.raises(ArtifactError, match=message):
        load_model(tmp_path, "float32")
