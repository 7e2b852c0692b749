"""vLLM's command line on GPUs that are only described: parallelism, nodes, dtype and the memory limit."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from pydantic import ValidationError
from safetensors.torch import save_file
from transformers import Gemma2Config, GPT2Config, GPT2LMHeadModel, LlamaConfig, LlamaForCausalLM

from lmray.errors import ConfigError
from lmray.inference.engines._footprint import estimate_footprint
from lmray.inference.engines._vllm import launch
from lmray.inference.engines._vllm.installation import Installation
from lmray.inference.engines.base import Placement
from lmray.inference.engines.vllm import Vllm
from lmray.job import ServeJob
from lmray.scheduling.resources.hardware import Machine
from lmray.testing.tiny import tiny_config

GIB = 2**30
LLAMA_8B = {"num_key_value_heads": 8, "intermediate_size": 14336, "vocab_size": 128256, "num_hidden_layers": 32}


@pytest.fixture(scope="module")
def model():
    with torch.device("meta"):
        return LlamaForCausalLM(LlamaConfig(**LLAMA_8B)).bfloat16()


@pytest.fixture
def arguments(model, monkeypatch):
    """The command line on `gpus` of 80 GiB, of which `free_gib` are free."""

    def arguments(gpus: int, placement=None, *, free_gib: int = 80, model=model, **fields) -> list[str]:
        monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (free_gib * GIB, 80 * GIB))
        return launch.list_arguments(Vllm(**fields), model, placement or Placement(gpus))

    return arguments


def get_value(words: list[str], name: str) -> str | None:
    return words[words.index(name) + 1] if name in words else None


@pytest.mark.parametrize(
    ("given", "tensor"),
    [
        ((), "8"),
        (("--enable-expert-parallel",), "8"),
        (("-ep", "-dcp", "2", "--max-parallel-loading-workers=2", "-dpl", "1"), "8"),
        (("-pp", "2"), "4"),
        (("--pipeline_parallel_size=2", "--data-parallel", "2"), "2"),
        (("-pcp=4", "-pcp=2"), "4"),
        (("-dp", "8"), None),
        (("--tensor-parallel", "8"), None),
    ],
)
def test_tensor_parallelism_takes_the_gpus_that_other_sizes_leave(arguments, given, tensor):
    words = arguments(8, arguments=given)
    assert get_value(words, "--tensor-parallel-size") == tensor and tuple(words[len(words) - len(given) :]) == given


@pytest.mark.parametrize("given", [("-tp", "16"), ("-tp=4",), ("-pp", "3"), ("-tp=8", "-dp=2")])
def test_product_other_than_the_replicas_gpus_is_refused_in_the_plan_and_at_the_start(arguments, model, given):
    with pytest.raises(ConfigError, match="product is 8"):
        Vllm(arguments=given).count_gpus(8, model.config)
    with pytest.raises(ConfigError, match="product is 8"):
        arguments(8, arguments=given)


def test_gpus_beyond_the_jobs_stay_unused(arguments):
    assert get_value(arguments(8, Placement(2)), "--tensor-parallel-size") == "2"


def test_data_parallelism_with_adapters_has_one_api_server(arguments, model):
    assert get_value(arguments(4, arguments=("-dp", "2")), "--api-server-count") == "1"
    assert "--api-server-count" not in arguments(4, arguments=("-dp", "2"), max_adapters=0)
    assert Vllm(arguments=("-dp", "2")).count_gpus(4, model.config) == 2, "each copy has all weights"


def test_each_node_is_a_pipeline_stage(arguments, model):
    words = arguments(8, Placement(8, node_rank=1, master_addr="10.0.0.1", master_port=7), nnodes=2)
    names = ("--tensor-parallel-size", "--pipeline-parallel-size", "--nnodes", "--node-rank", "--master-addr")
    assert [get_value(words, name) for name in names] == ["8", "2", "2", "1", "10.0.0.1"]
    assert Vllm(nnodes=2).count_gpus(8, model.config) == 16
    with pytest.raises(ConfigError, match="only an endpoint"):
        arguments(8, nnodes=2)


def test_judge_beside_a_rank_takes_only_that_ranks_gpu(arguments, monkeypatch):
    placement = Placement(device="cuda:2")
    assert "--tensor-parallel-size" not in arguments(4, placement)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    assert launch.make_environment(Vllm(), Installation((), Path()), placement, 1)["CUDA_VISIBLE_DEVICES"] == "6"


@pytest.mark.parametrize(
    ("placement", "free_gib", "cache_gib", "limit_gib"),
    [
        (Placement(1), 80, None, 73.6),
        (Placement(), 80, 8.25, 26.2),  # 15 GiB of weights, and 33 sequences of 2,048 tokens at 128 KiB
        (Placement(0.5), 80, 8.25, 26.2),
        (Placement(0.25), 80, None, 18.4),
        (Placement(), 25, None, 23.0),
    ],
    ids=["reserved", "shared", "half", "quarter", "beside a trainer"],
)
def test_memory_limit_is_the_plans_within_what_is_free(arguments, placement, free_gib, cache_gib, limit_gib):
    words = arguments(1, placement, free_gib=free_gib)
    assert get_value(words, "--kv-cache-memory-bytes") == (cache_gib and str(int(cache_gib * GIB)))
    assert 80 * float(get_value(words, "--gpu-memory-utilization")) == pytest.approx(limit_gib, abs=0.05)


def test_users_options_replace_the_defaults(arguments):
    given = ("--kv_cache_memory_bytes=9", "--enable_chunked_prefill", "--structured-outputs-config.backend", "auto")
    given += ("--no-enable-prompt-tokens-details",)
    words = arguments(0, Placement(), arguments=given, max_adapters=0)
    assert tuple(words[words.index("--disable-uvicorn-access-log") + 1 :]) == given


@pytest.mark.parametrize(("gpus", "max_adapters", "dtype"), [(1, 2, "float16"), (1, 0, "float32"), (0, 2, "float32")])
def test_lora_on_a_gpu_uses_float16_instead_of_float32(arguments, gpus, max_adapters, dtype):
    tiny = LlamaForCausalLM(tiny_config())
    assert get_value(arguments(gpus, Placement(), model=tiny, max_adapters=max_adapters), "--dtype") == dtype


def test_float32_lora_is_rejected_for_a_model_without_float16():
    assert Vllm().choose_gpu_dtype("bfloat16", Gemma2Config()) == ("bfloat16", "")
    with pytest.raises(ConfigError, match="refuses float16 for `gemma2`"):
        Vllm().choose_gpu_dtype("float32", Gemma2Config())


@pytest.mark.parametrize("argument", ["--port", "--api-key=mine", "--max_model_len=9", "--nnodes=2"])
def test_reserved_arguments_are_rejected(argument):
    with pytest.raises(ValidationError, match="the engine sets itself"):
        Vllm(arguments=(argument,))


@pytest.mark.parametrize("given", [("-tp", "two"), ("-pp=0",), ("--tensor-parallel-size",)])
def test_size_that_is_no_positive_integer_is_rejected(given):
    with pytest.raises(ValidationError, match="-parallel-size"):
        Vllm(arguments=given)


@pytest.mark.parametrize("given", [("--tensor_parallel_size=3",), ("-tp", "2", "-tp", "3")])
def test_indivisible_head_counts_are_rejected(given):
    tiny = LlamaForCausalLM(tiny_config())
    Vllm(arguments=("--tensor-parallel-size=4",), max_length=512).check(tiny, {})
    with pytest.raises(ConfigError, match=r"3 devices .* 4 query and 2 key-value heads\n  allowed: 1, 2, 4"):
        Vllm(arguments=given, max_length=512).check(tiny, {})


def test_key_value_heads_default_to_the_query_heads():
    with torch.device("meta"):
        model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=8, n_head=2, vocab_size=10))
    Vllm(max_length=512).check(model, {})
    with pytest.raises(ConfigError, match=r"3 devices .* 2 query"):
        Vllm(max_length=512, arguments=("-tp=3",)).check(model, {})


def test_quantized_checkpoint_is_sized_as_stored(tmp_path):
    config = tiny_config().to_dict() | {"quantization_config": {"quant_method": "awq", "bits": 4}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    tensors = {"qweight": torch.zeros(32, 4, dtype=torch.int32), "scales": torch.zeros(32, dtype=torch.float16)}
    save_file(tensors | {"other": torch.zeros(8, dtype=torch.float8_e4m3fn)}, tmp_path / "model.safetensors")
    job = ServeJob.model_validate({"name": "awq", "model": {"source": str(tmp_path)}, "engine": "vllm"})
    footprint = estimate_footprint(job, tmp_path, [Machine("node", 2, 0, GIB)], num_seqs=1, num_tokens=16)
    assert footprint.weights_bytes == 32 * 4 * 4 + 32 * 2 + 8
