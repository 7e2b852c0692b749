"""What a release of vLLM cannot load, or would load in part, is refused on that release and accepted on others."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from transformers import CONFIG_MAPPING, AutoConfig

from lmray.errors import ArtifactError, ConfigError
from lmray.inference.engines._vllm import launch, support
from lmray.inference.engines._vllm.installation import Installation, find_installation
from lmray.inference.engines._vllm.support import Support
from lmray.inference.engines.base import Placement
from lmray.inference.engines.vllm import Vllm
from lmray.models.loading.load import load_empty_model
from lmray.testing.jobs import tiny_job
from lmray.train.planning.plan import make_plan
from tests.unit.inference.engines import vllm_command

MINORS = (27, 32, 34, 35, 36, 37)
BNB = {"quant_method": "bitsandbytes", "load_in_4bit": True}
GPTQ = {"quant_method": "gptq", "desc_act": True, "group_size": 128}


def describe(minor: int) -> Installation:
    return Installation((), Path(), f"0.{minor}.0")


def compress(actorder: str) -> dict:
    return {"quant_method": "compressed-tensors", "config_groups": {"all": {"weights": {"actorder": actorder}}}}


@pytest.mark.parametrize(
    ("model_type", "fields", "fact", "refused"),
    [
        ("qwen2", {"num_attention_heads": 16, "head_dim": 128}, "128.*256", (27, 32, 34)),
        ("qwen2", {"head_dim": 128}, "", ()),
        ("llama", {"num_attention_heads": 16, "head_dim": 128}, "", ()),
        ("qwen4", {}, "qwen4", (27, 32, 34, 35, 36)),
        ("qwen4_moe", {}, "qwen4_moe", (27, 32, 34, 35)),
        ("mistral3", {"text_config": {"model_type": "mistral4"}}, "mistral4", (27, 32, 34, 35, 36)),
        ("mistral3", {}, "", ()),
        ("gpt2", {}, "max_adapters", (27, 32, 34, 35, 36)),
        ("llama", {"quantization_config": BNB}, "bitsandbytes", (32, 34, 35, 36, 37)),
        ("llama", {"quantization_config": {"quant_method": "hqq"}}, "hqq", (32, 34, 35, 36)),
        ("llama", {"quantization_config": GPTQ}, "desc_act", (32, 34, 35, 36)),
        ("llama", {"quantization_config": GPTQ | {"group_size": -1}}, "", ()),
        ("llama", {"quantization_config": compress("group")}, "actorder", (32, 34, 35, 36)),
        ("llama", {"quantization_config": compress("static")}, "", ()),
    ],
)
def test_models_are_refused_by_release(model_type, fields, fact, refused):
    if model_type not in CONFIG_MAPPING:
        pytest.skip(f"this release of transformers has no {model_type}")

    config = AutoConfig.for_model(model_type, **fields)
    for minor in refused:
        with pytest.raises(ConfigError, match=fact):
            Support(config, describe(minor)).check_model(with_lora=True)
    for minor in set(MINORS) - set(refused):
        Support(config, describe(minor)).check_model(with_lora=True)


def test_a_model_without_lora_runs_without_adapters():
    Support(AutoConfig.for_model("gpt2"), describe(36)).check_model(with_lora=False)


@pytest.mark.parametrize(
    ("model_type", "target", "arguments", "refused"),
    [
        ("llama", "lm_head", (), (35, 36, 37)),
        ("llama", "lm_head", ("--enable_lora_embedding_modules",), ()),
        ("llama", "lm_head", ("--lora-target-modules", "o_proj", "lm_head"), ()),
        ("llama", "lm_head", ("--lora-target-modules", "o_proj", "--enable-lora-embedding-modules"), MINORS),
        ("qwen2", "lm_head", ("--enable-lora-embedding-modules",), (27, 32, 34)),
        *((name, "lm_head", (), MINORS) for name in ("gemma3", "gemma4", "gemma4_unified", "idefics3", "mistral3")),
        ("phi3", "qkv_proj", (), (35, 36, 37)),
        ("phi3", "gate_up_proj", (), ()),
        ("glm4", "gate_up_proj", (), (27, 32, 34, 35, 36)),
        ("qwen3_5_moe", "shared_expert_gate", (), (27, 32, 34)),
        ("qwen3_5", "in_proj_z", (), (27, 32)),
        ("gemma4", "experts", (), (27, 32, 34)),
        ("gemma4", "experts", ("--enable-mixed-moe-lora-format",), ()),
        ("glm4_moe_lite", "kv_b_proj", (), MINORS),
    ],
)
def test_lora_targets_are_refused_by_release(model_type, target, arguments, refused):
    config = AutoConfig.for_model(model_type)
    modules = ["model.o_proj", f"model.{target}"]
    for minor in refused:
        with pytest.raises(ArtifactError, match=f"{target}.*0.{minor}"):
            Support(config, describe(minor), arguments).check_targets("adapter", modules)
    for minor in set(MINORS) - set(refused):
        Support(config, describe(minor), arguments).check_targets("adapter", modules)


def test_a_build_from_source_has_a_release_only_if_it_is_numbered():
    assert Installation((), Path(), "0.36.1rc1.dev5+gabc").release == (0, 36)
    assert Installation((), Path(), "0.1.dev5+gabc").release is None


def test_a_machine_without_vllm_warns_and_the_node_refuses(tiny_model, tmp_path, monkeypatch):
    logger = Mock()
    monkeypatch.setattr(support, "logger", logger)
    model = load_empty_model(tiny_model)
    model.config.quantization_config = BNB
    engine = Vllm(python=str(tmp_path / "python"), max_length=64)
    engine.check(model, {})
    assert "bitsandbytes" in logger.warning.call_args.args[0]
    with pytest.raises(ConfigError, match="bitsandbytes"):
        engine.with_installation(describe(36)).fit_to(model).check(model, {})

    vllm_command.install(tmp_path)
    with pytest.raises(ConfigError, match="vllm-bnb-plugin"):
        engine.start(model, stop_token_ids=(), threads=1)

    vllm_command.install(tmp_path, "vllm_bnb_plugin", "0.0.3", "vllm_bnb_plugin")
    assert find_installation(engine.python).release == (0, 32)
    engine.check(model, {})


@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings=True`")
def test_rollouts_that_would_ignore_a_target_are_refused_in_the_plan(tiny_model, tiny_data, tmp_path):
    engine = {"name": "vllm", "python": str(vllm_command.install(tmp_path / "vllm", version="0.36.0"))}
    method = {"name": "grpo", "rewards": ["exact_match"], "engine": engine, "max_completion_length": 4}
    adapter = {"name": "lora", "target_modules": ["q_proj", "lm_head"]}
    job = tiny_job(tiny_model, tiny_data, tmp_path, method=method, adapter=adapter, resources__rollout_workers=1)
    with pytest.raises(ConfigError, match=r"adapter.target_modules.*lm_head.*0.36"):
        make_plan(job)


def test_deep_gemm_is_off_without_a_compiler_unless_the_user_decides(tmp_path, monkeypatch):
    def read_setting():
        return launch.make_environment(Vllm(), describe(32), Placement(), 1).get("VLLM_USE_DEEP_GEMM")

    monkeypatch.setenv("CUDA_HOME", str(tmp_path))
    monkeypatch.setenv("VLLM_USE_DEEP_GEMM", "1")
    assert read_setting() == "1"
    monkeypatch.delenv("VLLM_USE_DEEP_GEMM")
    assert read_setting() == "0"

    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "nvcc").touch(mode=0o755)
    assert read_setting() is None
