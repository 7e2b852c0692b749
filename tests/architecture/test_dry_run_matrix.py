"""The dry run chooses attention kernels as PyTorch does."""

from __future__ import annotations

from dataclasses import replace

from tests.dry_run.gpus import GPUS, SdpaCall, choose_sdpa_kernel


def test_grouped_queries_get_the_math_kernel_where_there_is_no_flash_kernel():
    grouped = SdpaCall("float16", has_grouped_queries=True)
    expected = {
        ("T4", grouped): "math",
        ("A10G", grouped): "flash",
        ("H100", grouped): "cudnn",
        ("H100", replace(grouped, dtype="float32")): "math",
        ("A10G", replace(grouped, has_mask=True)): "math",
        ("A10G", SdpaCall("bfloat16", has_mask=True)): "efficient",
        ("T4", SdpaCall("float16")): "efficient",
        ("T4", SdpaCall("bfloat16")): "math",
    }
    assert {(gpu, call): choose_sdpa_kernel(GPUS[gpu], call) for gpu, call in expected} == expected
