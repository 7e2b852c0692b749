"""The support table agrees with the checks of each feature, on tiny random models."""

from __future__ import annotations

import json

import pytest
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.components.adapters.lora import Lora
from lmray.errors import ArtifactError
from lmray.inference.engines._native import decoder
from lmray.models.architectures import ARCHITECTURES, get_architecture, list_model_types
from lmray.models.exporting.gguf_writer import check_architecture
from lmray.models.kernels import fused, liger
from tests.architecture.support_matrix import render_support_matrix

SMALL = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "pad_token_id": 0}
SMALL |= {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}


@pytest.mark.parametrize("model_type", [*list_model_types("liger_kernels"), "glm4", "starcoder2"])
def test_kernels_and_paged_engine_match_table(model_type):
    row = get_architecture(model_type)
    no_window = {"sliding_window": None} if model_type == "mistral" else {}
    sizes = {"text_config": SMALL} if model_type == "qwen3_5" else SMALL
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **sizes, **no_window))
    if row.class_prefix:
        assert type(model).__name__ == f"{row.class_prefix}ForCausalLM"
    assert (decoder.find_unsupported_reason(model.eval()) is None) == row.paged_engine
    adapted = Lora(r=4).attach(model.requires_grad_(False), seed=0)
    assert (fused.find_unsupported_reason(adapted) is None) == row.fused_kernels
    assert (liger.find_unsupported_reason(adapted) is None) == row.liger_kernels


@pytest.mark.parametrize("model_type", [*ARCHITECTURES, "starcoder2"])
def test_gguf_export_matches_table(model_type, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type}))
    if get_architecture(model_type).gguf:
        assert check_architecture(tmp_path) == model_type
    else:
        with pytest.raises(ArtifactError, match="llama, mistral, qwen2, qwen3"):
            check_architecture(tmp_path)


def test_support_matrix_has_a_row_per_architecture_and_one_for_the_rest():
    _, _, *rows = render_support_matrix().splitlines()
    assert len(rows) == len(ARCHITECTURES) + 1
    assert "| `qwen3` | no | yes | yes | yes | no | yes | yes | no | yes | yes | yes | yes |" in rows
    assert rows[-1] == "| any other | no | no | no | no | no | no | no | no | no | no | yes | not checked |"
