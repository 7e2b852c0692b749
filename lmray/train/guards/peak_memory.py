"""Peak memory of this process, and a check against a memory limit."""

from __future__ import annotations

import resource
import sys
from pathlib import Path

import psutil
import torch

from lmray.common.units import human_bytes
from lmray.scheduling.resources.hardware import release_heap

_STATUS = Path("/proc/self/status")


def peak_memory_bytes(device: str) -> dict[str, float]:
    """The process's peak resident memory so far and, on a GPU, the peak memory allocated for tensors."""
    peaks: dict[str, float] = {"train.peak_memory_bytes": _peak_resident_bytes()}
    if device.startswith("cuda"):
        peaks["train.peak_gpu_memory_bytes"] = torch.cuda.max_memory_allocated(device)
    return peaks


def _peak_resident_bytes() -> int:
    """Prefers Linux's own counter: `getrusage` also counts the process that this one was forked from."""
    if _STATUS.is_file():
        for line in _STATUS.read_text(encoding="ascii", errors="replace").splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * 1024
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def check_memory(max_bytes: int, device: str) -> None:
    """Raises MemoryError if this process uses more than `max_bytes` on `device`."""
    if _used_bytes(device) <= max_bytes:
        return
    release_heap()
    if (used := _used_bytes(device)) > max_bytes:
        raise MemoryError(f"the process uses {human_bytes(used)}, and `memory_gb` allows {human_bytes(max_bytes)}")


def _used_bytes(device: str) -> int:
    """Excludes memory-mapped files, such as libraries and weights, which the system can reclaim."""
    if device.startswith("cuda"):
        return torch.cuda.memory_allocated(device)
    info = psutil.Process().memory_info()
    return info.rss - getattr(info, "shared", 0)
