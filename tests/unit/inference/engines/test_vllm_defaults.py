"""vLLM's defaults on GPUs that are only described, and its compile cache."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, LlamaConfig, Qwen3NextConfig

from lmray.config.places import cache_root
from lmray.inference.engines._vllm.defaults import GIB, Gpu, choose_defaults, choose_lora_rank
from lmray.inference.engines._vllm.launch import prepare_compile_cache
from lmray.inference.engines.vllm import Vllm
from lmray.store.storage.cache_use import list_in_use

H100 = Gpu("H100", 79 * GIB)
L4 = Gpu("L4", 22 * GIB)
CONTEXT = 131072


@cache
def make_model():
    """The weights and the KV cache of an 8B model, 15 GiB and 128 KiB a token, in one layer."""
    sizes = {"num_hidden_layers": 1, "head_dim": 1024, "intermediate_size": 525_000, "vocab_size": 128256}
    with torch.device("meta"):
        return AutoModelForCausalLM.from_config(LlamaConfig(**sizes, max_position_embeddings=CONTEXT))


def choose(*gpus: Gpu, num_gpus: float = 1, dtype: str = "auto", lora_rank=None, model=None, num_loras=0, **fields):
    return choose_defaults(
        Vllm(**fields),
        model or make_model(),
        gpus,
        num_gpus=num_gpus,
        dtype=dtype,
        lora_rank=lora_rank,
        num_loras=num_loras,
    )


def test_a_large_gpu_gets_vllms_batch_size_the_whole_context_and_no_lora():
    defaults = choose(H100)
    assert defaults.values == {"max_batch_size": 1024, "max_length": CONTEXT, "max_adapters": 0}
    assert defaults.num_full_sequences == 3
    assert choose(Gpu("NVIDIA A100-SXM4-80GB", 79 * GIB)).values["max_batch_size"] == 256
    assert choose(H100, arguments=("--max_num_batched_tokens=512",)).values["max_batch_size"] == 512


def test_the_context_is_cut_to_what_is_left_beside_the_weights():
    def find_length(gpu=L4, **changes) -> int:
        return choose(gpu, **changes).values["max_length"]

    length = find_length()
    assert length % 1024 == 0 and 1 * GIB < length * 128 * 1024 < (0.92 * 22 - 15 - 2) * GIB
    assert find_length(lora_rank=64) < length < find_length(num_gpus=2)
    assert find_length(num_gpus=2, arguments=("-dp", "2")) == length
    assert find_length(arguments=("--gpu-memory-utilization", "0.85")) < length
    assert find_length(H100, num_gpus=0.3) < CONTEXT
    assert find_length(dtype="float32") == 2048, "never below the usual default"
    assert "max_length" not in choose(H100, arguments=("--kv-cache-memory-bytes=1G",)).values


def test_values_of_the_job_win_even_if_they_are_the_usual_defaults():
    fields = {"max_batch_size": 32, "max_length": 2048, "max_adapters": 16, "max_lora_rank": 64, "max_loras": 4}
    for lora_rank in (None, 128):
        defaults = choose(H100, lora_rank=lora_rank, num_loras=9, **fields)
        assert defaults.values == defaults.for_merged.values == {}


def test_lora_stays_for_adapters_and_for_float16_but_not_for_a_merged_model():
    defaults = choose(H100, lora_rank=8)
    assert "max_adapters" not in defaults.values and defaults.values["max_lora_rank"] == 8
    assert defaults.for_merged.values["max_adapters"] == 0
    assert "max_adapters" not in choose(Gpu("V100", 31 * GIB, has_bfloat16=False)).for_merged.values


def test_lora_slots_follow_the_adapters_within_the_memory():
    def count_slots(gpu: Gpu, num_loras: int, lora_rank: int = 64, **fields) -> int:
        return choose(gpu, lora_rank=lora_rank, num_loras=num_loras, **fields).values["max_loras"]

    assert [count_slots(H100, wanted) for wanted in (2, 7, 99)] == [4, 7, 16]
    assert 4 < count_slots(H100, 16, lora_rank=512) < 16
    assert 4 < count_slots(L4, 16, lora_rank=32, max_length=2048) < 16
    assert count_slots(H100, 16, arguments=("--kv-cache-memory-bytes=1G",)) == 4
    assert choose(L4, lora_rank=64, num_loras=16) == choose(L4, lora_rank=64), "the context is not shortened"
    assert "max_loras" not in choose(H100, lora_rank=64, num_loras=16).for_merged.values


def test_an_unknown_gpu_is_the_smallest_that_holds_the_model():
    defaults = choose(*(Gpu("", size * GIB) for size in (14, 22, 79)))
    assert defaults.gpu.memory_bytes == 22 * GIB


def test_the_batch_leaves_room_for_each_sequences_recurrent_state():
    sizes = {"num_hidden_layers": 4, "num_experts": 2, "num_experts_per_tok": 1, "linear_num_value_heads": 1024}
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(Qwen3NextConfig(**sizes))
    state_bytes = 3 * 1024 * 128 * 128 * 4
    assert 32 < choose(H100, model=model).values["max_batch_size"] < H100.memory_bytes / state_bytes / 2


@pytest.mark.parametrize(
    ("ranks", "may_grow", "expected"), [([4, 12], False, 16), ([12], True, 64), ([65], True, 128), ([999], True, 512)]
)
def test_lora_rank_holds_the_adapters(ranks, may_grow, expected):
    assert choose_lora_rank(Vllm(), ranks, may_grow=may_grow) == expected


def test_compile_cache_is_the_same_for_a_second_replica_and_apart_for_another_gpu(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", "/tmp/torchinductor_someone")
    for name in ("VLLM_CACHE_ROOT", "TRITON_CACHE_DIR", "FLASHINFER_WORKSPACE_BASE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "L4" if device == "cuda:2" else "H100")

    first = prepare_compile_cache("/model", "cuda:0")
    assert len(first) == 4 and all(Path(folder).is_relative_to(cache_root()) for folder in first.values())
    assert f"vllm/{Path(first['VLLM_CACHE_ROOT']).name}" in list_in_use(cache_root())
    assert prepare_compile_cache("/model", "cuda:1") == first
    assert dict(prepare_compile_cache("/other", None).items() - first.items()).keys() == {"VLLM_CACHE_ROOT"}
    assert not prepare_compile_cache("/model", "cuda:2").items() & first.items()

    monkeypatch.setenv("VLLM_CACHE_ROOT", "/mine")
    (tmp_path / ".cache/flashinfer/cubins").mkdir(parents=True)
    assert prepare_compile_cache("/model", None).keys() == {"TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"}


def test_lora_stays_on_an_unknown_gpu_which_may_lack_bfloat16():
    defaults = choose(Gpu("", 79 * GIB))
    assert "max_adapters" not in defaults.values and "max_adapters" not in defaults.for_merged.values
