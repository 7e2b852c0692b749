"""The peak FLOP/s of a device, from a table for common data center GPUs.

A run measures any other device, for the denominator of MFU. A plan has reserved no GPU, so it assumes a figure instead.
Functions import torch themselves, because the probe of an already known node does not need torch.
"""

from __future__ import annotations

import math
import re
import time
from functools import cache

GPU_TFLOPS: dict[str, dict[str, float]] = {
    r"\bB200\b": {"half": 2250},
    r"\bH100 NVL\b": {"half": 835},
    r"\bH100 PCIe\b": {"half": 756, "tf32": 378, "float32": 51.2},
    r"\bH100\b|\bH200\b(?! NVL)": {"half": 989, "tf32": 494.7, "float32": 66.9},
    r"\bA100\b": {"half": 312, "tf32": 156, "float32": 19.5},
    r"\bL40S\b": {"half": 362},
    r"\bL4\b": {"half": 121, "tf32": 60, "float32": 30.3},
    r"\bT4\b": {"half": 65, "float32": 8.1},
    r"\bV100-SXM": {"half": 125, "float32": 15.7},
    r"\bV100-PCIE": {"half": 112, "float32": 14},
    r"\bMI300X\b": {"half": 1300},
}
"""Dense TFLOP/s by pattern of the device name; the first match counts. `half`: bfloat16 or float16. The figures are
those of the vendors' datasheets, as quoted by torchtitan (`get_peak_flops`) and Lightning (`_CUDA_FLOPS`)."""
ASSUMED_TFLOPS = {"bfloat16": 100, "float16": 100, "float32": 20}
"""What a plan assumes where the table has no figure: a GPU of about an L4's speed."""
MATMUL_SIZES = (256, 512, 1024, 2048, 4096)
MIN_MATMUL_S = 0.003
"""A matmul that takes this long saturates the device, so no larger size is tried."""


def get_peak_flops(device: str, dtype: str) -> float:
    """Peak FLOP/s of matmuls in `dtype` on `device`, with this process's threads and TF32 setting."""
    import torch

    tf32 = device.startswith("cuda") and bool(torch.backends.cuda.matmul.allow_tf32)
    listed = find_gpu_flops(torch.cuda.get_device_name(device), dtype, tf32=tf32) if device.startswith("cuda") else None
    return listed or _measure_peak_flops(device, dtype, (torch.get_num_threads(), tf32))


def find_gpu_flops(name: str, dtype: str, *, tf32: bool = False) -> float | None:
    """Looks up the peak FLOP/s of the GPU `name` in GPU_TFLOPS.

    Returns None if the figure is not listed, and for a MIG instance, which is only a part of its GPU.
    """
    row = next((row for pattern, row in GPU_TFLOPS.items() if re.search(pattern, name) and "MIG" not in name), {})
    if dtype == "float32":
        precision = "tf32" if tf32 else "float32"
    else:
        precision = "half"
    tflops = row.get(precision)
    return tflops and tflops * 1e12


def estimate_gpu_flops(name: str | None) -> dict[str, float]:
    """The peak FLOP/s of the GPU `name` by dtype, without using the GPU: the table's figure, else the assumed one."""
    return {dtype: find_gpu_flops(name or "", dtype) or tflops * 1e12 for dtype, tflops in ASSUMED_TFLOPS.items()}


@cache
def _measure_peak_flops(device: str, dtype: str, settings: object) -> float:
    """Measures the FLOP/s of the fastest of a few square matmuls, without drawing random numbers.

    `settings` is only a part of the cache key.
    """
    import torch

    from lmray.torch_internals import multiply

    peak = 0.0
    for size in MATMUL_SIZES:
        matrix = torch.full((size, size), 0.01, dtype=getattr(torch, dtype), device=device)
        fastest_s = math.inf
        for _ in range(4):  # the first loads kernels
            started = time.perf_counter()
            float(multiply(matrix, matrix)[0, 0])  # reading a value synchronizes the device
            fastest_s = min(fastest_s, time.perf_counter() - started)
        peak = max(peak, 2 * size**3 / fastest_s)
        if fastest_s > MIN_MATMUL_S:
            break
    return peak
