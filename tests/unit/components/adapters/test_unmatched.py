"""Names that match nothing are named, and `all-linear` needs none on any architecture."""

from __future__ import annotations

import pytest
import torch
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoModelForCausalLM

from lmray.components.adapters.adalora import Adalora
from lmray.components.adapters.ia3 import Ia3
from lmray.components.adapters.lora import Lora
from lmray.models.loading.load import load_empty_model
from lmray.models.quiet import quiet
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import tiny_job
from lmray.train.planning.plan import make_plan

SEVEN = ("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj")
EXCEPTIONS = {}
"""Model type -> why `all-linear` fails on it."""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "adapter", "named"),
    [
        ("phi3", Lora(target_modules=SEVEN), "`q_proj`, `k_proj`, `v_proj`, `gate_proj`, `up_proj`;"),
        ("qwen3_moe", Lora(target_modules=SEVEN, rank_pattern={"q_proj": 2}), None),
        ("qwen3_moe", Lora(target_modules=("q_proj", "x"), target_parameters=("experts.down_proj",)), "`x`"),
        ("qwen3_vl", Lora(target_modules=("model.layers.0.mlp.up_proj", "x")), "matches `x`;"),
        ("llama", Lora(modules_to_save=("lm_head", "embed_tokens", "embeddings")), "matches `embeddings`;"),
        ("llama", Lora(target_modules=("q_proj",), layers_to_transform=(1, 7)), "matches `7`"),
        (
            "llama",
            Lora(target_modules=("q_proj",), alpha_pattern={"v_proj": 2, r"0\..*q_proj": 4}),
            "matches `v_proj`;",
        ),
        ("llama", Adalora(target_modules=("q_proj", "v_prj")), "did you mean `v_proj`"),
        ("llama", Ia3(target_modules=("k_proj", "fc2")), "`fc2`"),
    ],
)
def test_each_name_without_a_match_is_named(tmp_path, family, adapter, named):
    model = load_empty_model(tiny_family_folder(tmp_path / "model", family))
    with torch.device("meta"):
        warnings = adapter.find_warnings(adapter.attach(model, seed=0))
    assert [named in warning for warning in warnings] == ([True] if named else [])


def test_the_plan_has_the_warning(tiny_model, tiny_data, tmp_path):
    plan = make_plan(tiny_job(tiny_model, tiny_data, tmp_path, adapter__target_modules=["q_proj", "v_prj"]))
    assert any("v_prj" in warning for warning in plan.warnings)


def build_tiny(config_class):
    """Two layers on the meta device; None if the default config cannot be built."""
    for options in ({"num_hidden_layers": 2}, {}):
        try:
            with quiet(), torch.device("meta"):
                return AutoModelForCausalLM.from_config(config_class(**options))
        except Exception:  # an incomplete default config, or a missing library
            continue
    return None


@pytest.mark.slow
def test_all_linear_works_on_every_causal_lm():
    failures, num_built = {}, 0
    for config_class in MODEL_FOR_CAUSAL_LM_MAPPING.keys():  # noqa: SIM118
        if (model := build_tiny(config_class)) is None:
            continue
        num_built += 1
        try:
            with torch.device("meta"):
                adapted = Lora().attach(model.requires_grad_(False), seed=0)
            assert Lora().trainable_parameters(adapted) and not Lora().find_warnings(adapted)
        except Exception as error:
            failures[config_class.model_type] = str(error)[:150]
    assert failures.keys() == EXCEPTIONS.keys(), failures
    assert num_built > 150
