"""The engine `llama_cpp` without its server: what it refuses, its cache, and the turns of adapters."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import GPT2Config, GPT2LMHeadModel, Qwen2Config, Qwen2ForCausalLM

from lmray.api.runner.checks import find_machines
from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.inference.engines._footprint import estimate_footprint
from lmray.inference.engines._llama_cpp import launch
from lmray.inference.engines._llama_cpp.completions import make_mask_grammar
from lmray.inference.engines._remote.slots import SlotScheduler
from lmray.inference.engines.llama_cpp import LlamaCpp
from lmray.job import ServeJob
from lmray.models.spec import ModelSpec
from lmray.testing.tiny import tiny_model_folder


@pytest.fixture
def config(tmp_path) -> LlamaCpp:
    (tmp_path / "llama-server").touch(0o755)
    return LlamaCpp(max_length=64, programs=str(tmp_path))


def test_missing_programs_are_named(config, empty, monkeypatch):
    with pytest.raises(CapacityError, match=f"no `llama-quantize` in {config.programs}"):
        config.model_copy(update={"gguf_type": "q4_k_m"}).check(empty, {})
    monkeypatch.setenv("PATH", "")
    with pytest.raises(CapacityError, match=r"(?s)no `llama-server` on `PATH`.*conda install"):
        LlamaCpp(max_length=64).start(empty, stop_token_ids=(), threads=1)


def test_architecture_without_gguf_is_refused(config):
    with torch.device("meta"):
        model = GPT2LMHeadModel(GPT2Config(n_layer=1))
    with pytest.raises(ConfigError, match=r"(?s)`gpt2`.*allowed: llama, mistral.*native"):
        config.check(model, {})


def test_qwen2_with_pruned_heads_is_refused(config):
    sizes = {"hidden_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 8}
    with torch.device("meta"):
        model = Qwen2ForCausalLM(Qwen2Config(**sizes, num_hidden_layers=1))
    with pytest.raises(ConfigError, match=r"(?s)hidden size 32, not 16.*native"):
        config.check(model, {})


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("quantization_config", {"quant_method": "awq"}, "pre-quantized"),
        ("rope_parameters", {"rope_type": "dynamic", "factor": 2.0}, "RoPE scaling `dynamic`"),
        ("sliding_window", 32, "up to 32"),
    ],
)
def test_model_that_gguf_would_change_is_refused(config, empty, name, value, message):
    setattr(empty.config, name, value)
    with pytest.raises(ConfigError, match=message):
        config.check(empty, {})


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"target_modules": ["q_proj"], "use_dora": True}, "use_dora"),
        ({"target_modules": ["lm_head"]}, "`lm_head`"),
        ({"target_modules": [], "target_parameters": ["q_proj.weight"]}, "target_parameters"),
    ],
)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_adapter_that_gguf_cannot_hold_is_refused(config, model, empty, tmp_path, fields, message):
    get_peft_model(model, LoraConfig(**fields)).save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    with pytest.raises(ArtifactError, match=rf"(?s){message}.*merged: true"):
        config.check(empty, {"a": tmp_path / "adapter"})


def test_settings_that_would_be_ignored_are_refused():
    cases = {
        "gguf_type=f32": {"dtype": "float32"},
        "q4_k_m": {"quantization": "nf4"},
        "artifact:NAME": {"rope_scaling": {"rope_type": "linear", "factor": 2.0}},
    }
    for hint, fields in cases.items():
        with pytest.raises(ValueError, match=hint):
            LlamaCpp(gguf_type="q8_0").check_spec(ModelSpec.model_validate({"source": "x", **fields}))
    LlamaCpp().check_spec(ModelSpec(source="x", dtype="float32"))  # the default quantizes nothing
    with pytest.raises(ValueError, match="`--host=example`, which the engine sets"):
        LlamaCpp(arguments=("--host=example",))


def test_model_is_converted_once_per_weights_config_and_type(model_folder, tmp_path, monkeypatch):
    written = []

    def write(folder, target, **_):
        written.append(target.write_text("half"))
        if len(written) == 1:
            raise OSError("disk full")

    monkeypatch.setattr(launch, "write_weights", write)
    with pytest.raises(OSError, match="disk full"):
        launch.build_model_file(model_folder, "q8_0")
    copy = shutil.copytree(model_folder, tmp_path / "copy")
    with ThreadPoolExecutor(4) as pool:
        (file,) = set(pool.map(launch.build_model_file, [model_folder, copy] * 2, ["q8_0"] * 4))
    assert len(written) == 2
    (copy / "config.json").write_text(json.dumps(json.loads((copy / "config.json").read_text()) | {"rms_norm_eps": 1}))
    others = ((model_folder, "f32"), (copy, "q8_0"), (tiny_model_folder(tmp_path / "other", seed=1), "q8_0"))
    assert len({file, *(launch.build_model_file(*other) for other in others)}) == 4


def test_footprint_is_that_of_the_gguf_file(model_folder, empty):
    job = ServeJob.model_validate(
        {"name": "x", "model": {"source": str(model_folder)}, "engine": {"name": "llama_cpp", "gguf_type": "q8_0"}}
    )
    footprint = estimate_footprint(
        job, model_folder, find_machines(on_gpu=False, cluster=False), num_seqs=3, num_tokens=5
    )
    assert footprint.dtype == "q8_0" and "quantized" in footprint.reason
    assert footprint.weights_bytes == empty.num_parameters() * 34 // 32  # a block of 32 weights has 34 bytes
    assert footprint.cache_bytes == 3 * 5 * 2 * (2 * 16) * 2  # layers, keys and values, float16


def test_mask_becomes_a_character_class():
    ranges = "\U00010000-\U00010001\U00010003-\U00010003\U00010005-\U00010005"
    assert make_mask_grammar(np.array([1, 1, 0, 1, 0, 1], dtype=bool)) == f"root ::= [{ranges}]"


def test_adapters_take_turns_in_order_of_arrival():
    async def main():
        running, tasks = {}, {}
        scheduler = SlotScheduler(3, lambda: None)

        async def hold(name: str) -> None:
            async with scheduler.acquire(name[0], "", ()) as slot:
                running[name] = slot.id
                try:
                    await asyncio.Event().wait()
                finally:
                    del running[name]

        async def change(arriving: str = "", leaving: str = "") -> str:
            tasks.update({name: asyncio.create_task(hold(name)) for name in arriving.split()})
            for name in leaving.split():
                tasks[name].cancel()
            for _ in range(3):
                await asyncio.sleep(0)
            assert len(set(running.values())) == len(running)
            return " ".join(sorted(running))

        assert await change("a1 a2 b1 a3 b2 c1") == "a1 a2", "a3 must not overtake b1"
        assert await change(leaving="a1 a2") == "b1 b2"
        assert await change("b3", leaving="a3") == "b1 b2"
        assert await change(leaving="c1") == "b1 b2 b3", "nothing else waits now"
        assert await change("b4") == "b1 b2 b3"
        assert await change(leaving="b1") == "b2 b3 b4"

    asyncio.run(main())


def test_config_imports_no_torch():
    code = "import sys, lmray.inference.engines.llama_cpp; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
