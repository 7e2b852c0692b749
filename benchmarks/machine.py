"""What a benchmark ran on: the processor, and how fast it multiplies."""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Mapping
from pathlib import Path

import torch

from lmray.torch_internals import multiply

TYPES = ("float32", "bfloat16")
SMALL_SIZE = 256


def describe(threads: int, speeds: Mapping[str, float] | None = None) -> str:
    """One line for the results. `speeds`: those that `gemm_speeds` found; measured where they are not given."""
    found = speeds or gemm_speeds(threads)
    names = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    name = names[0].partition(":")[2].strip() if names else platform.processor()
    peak = ", ".join(f"{kind} GEMM {speed / 1e9:,.0f} GFLOP/s" for kind, speed in found.items())
    return f"{name}, {os.cpu_count()} cores, {threads} threads, torch {torch.__version__}: {peak}"


def gemm_speeds(threads: int) -> dict[str, float]:
    """`gemm_flops` of each type that models are trained in. A CPU that only emulates bfloat16 is slower in it."""
    return {kind: gemm_flops(kind, threads) for kind in TYPES}


def gemm_flops(dtype: str, threads: int, *, size: int = 2048, seconds: float = 1.0) -> float:
    """FLOP/s of a square product, the best of what fits into `seconds`."""
    torch.set_num_threads(threads)
    if size > SMALL_SIZE and (slow := gemm_flops(dtype, threads, size=SMALL_SIZE, seconds=0.1)) < 2 * size**3 / 5:
        return slow  # an emulated type: one product of `size` would take up to a minute
    one = torch.randn(size, size, dtype=getattr(torch, dtype))
    best = float("inf")
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        start = time.perf_counter()
        multiply(one, one)
        best = min(best, time.perf_counter() - start)
    return 2 * size**3 / best
