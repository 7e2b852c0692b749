"""RoPE scaling and sliding windows in GGUF files, written and read."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from gguf import GGUFReader
from transformers import LlamaConfig, MistralConfig, Qwen2Config

from lmray.errors import ArtifactError
from lmray.models.loading.source import find_model
from tests.unit.models.exporting.test_gguf_writer import COMMON, logits, written

LLAMA3_ROPE = {
    "rope_type": "llama3",
    "rope_theta": 5000.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
}


def test_llama3_scaling_is_written_as_frequency_divisors(tmp_path: Path):
    config = LlamaConfig(**{**COMMON, "hidden_size": 128}, rope_parameters=LLAMA3_ROPE)
    folder, file = written(tmp_path, config)
    (factors,) = [one.data for one in GGUFReader(file).tensors if one.name == "rope_freqs.weight"]
    assert factors[0] == pytest.approx(1.0) and factors[-1] == pytest.approx(8.0)
    assert (np.diff(factors) > -1e-4).all(), "low frequencies are slowed, high ones are not"
    assert torch.allclose(logits(tmp_path, gguf_file=file.name, config=config), logits(folder), atol=1e-4), (
        "with the rotation that the config says, the rest is the same"
    )


def test_uniform_scaling_is_written_as_metadata(tmp_path: Path):
    linear = LlamaConfig(**COMMON, rope_parameters={"rope_type": "linear", "rope_theta": 1e4, "factor": 3.0})
    _, file = written(tmp_path, linear)
    fields = GGUFReader(file).fields
    assert fields["llama.rope.scaling.type"].contents() == "linear"
    assert fields["llama.rope.scaling.factor"].contents() == 3.0


def test_sliding_window_limits_the_context_length(tmp_path: Path):
    _, file = written(tmp_path, MistralConfig(**COMMON, sliding_window=32))
    assert GGUFReader(file).fields["llama.context_length"].contents() == 32


YARN = {"rope_type": "yarn", "rope_theta": 1e4, "factor": 2.0, "original_max_position_embeddings": 64}


@pytest.mark.parametrize(
    "rope",
    [
        LLAMA3_ROPE,
        LLAMA3_ROPE | {"high_freq_factor": 9.0, "original_max_position_embeddings": 100},
        YARN,
        YARN | {"beta_fast": 8.0},
        {"rope_type": "linear", "rope_theta": 1e4, "factor": 3.0},
    ],
)
def test_rope_scaling_round_trip(tmp_path: Path, rope):
    _, file = written(tmp_path, LlamaConfig(**{**COMMON, "hidden_size": 128}, rope_parameters=dict(rope)))
    config = json.loads((find_model(str(file)).folder / "config.json").read_text(encoding="utf-8"))
    numbers = {key: pytest.approx(one, rel=1e-3) for key, one in rope.items() if key != "rope_type"}
    assert config["rope_parameters"] == rope | numbers


@pytest.mark.parametrize(
    ("config", "rope"),
    [
        (LlamaConfig, {"rope_type": "dynamic", "rope_theta": 1e4, "factor": 2.0}),
        (LlamaConfig, YARN | {"attention_factor": 2.0}),
        (Qwen2Config, LLAMA3_ROPE),
    ],
)
def test_unsupported_rope_scaling_is_rejected(tmp_path: Path, config, rope):
    with pytest.raises(ArtifactError, match=rf"RoPE scaling `{rope['rope_type']}`.*, which cannot be written as GGUF"):
        written(tmp_path, config(**COMMON, rope_parameters=dict(rope)))
