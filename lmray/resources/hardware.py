"""What a machine offers a worker: cores, memory, GPUs; and how fast it multiplies matrices."""

from __future__ import annotations

import ctypes
import gc
import os
import platform
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import torch

from lmray.libraries import installed_here
from lmray.resources.capacity import shares
from lmray.units import human_bytes

LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
"""Where Linux says how much memory a container may use."""

ALLOCATORS = re.compile(
    r"DefaultCPUAllocator: can't allocate memory|^std::bad_alloc$|CUDA (driver )?error: out of memory"
    r"|unable to mmap .*Cannot allocate memory|CU(BLAS|DNN)_STATUS_ALLOC_FAILED|Cuda failure (\d+ )?'out of memory'"
)
"""What allocators say, and what maps files, that have no exception of their own."""
_M_MMAP_THRESHOLD = -3
"""Its number in glibc's malloc.h."""


@dataclass(frozen=True)
class Machine:
    """One machine, or one node of a cluster."""

    name: str
    cpus: float
    gpus: float
    memory_bytes: int
    gpu_memory_bytes: int | None = None
    """Of the smallest GPU; None where there is none, or it did not say."""
    cpu_bfloat16: str | None = None
    """What its CPU multiplies bfloat16 with: `AMX`, `AVX512-BF16`; None where it does not."""
    gpu_bfloat16: bool = False
    """Whether its GPUs, if there are any, multiply in bfloat16."""
    libraries: tuple[str, ...] = ()
    """Optional packages that are installed on it; see `lmray.libraries`."""
    torch_gpus: bool = True
    """Whether its PyTorch can use GPUs at all."""
    flops_per_s: Mapping[str, float] = field(default_factory=dict)
    """Of plain matrix products, by the type they are in: those that were measured."""

    @property
    def size(self) -> str:
        """For people."""
        gpus = f", {self.gpus:g} GPU(s)" if self.gpus else ""
        each = f" of {human_bytes(self.gpu_memory_bytes)}" if self.gpus and self.gpu_memory_bytes else ""
        return f"{self.cpus:g} cores, {human_bytes(self.memory_bytes)}{gpus}{each}"

    def __str__(self) -> str:
        return f"{self.name} ({self.size})"


def described(machines: Sequence[Machine]) -> tuple[str, ...]:
    """`machines` for people, those of one size together."""
    alike: dict[str, list[Machine]] = {}
    for one in machines:
        alike.setdefault(one.size, []).append(one)
    return tuple(str(ones[0]) if len(ones) == 1 else f"{len(ones)} with {size}" for size, ones in alike.items())


def this_machine(limits: Sequence[str] = LIMITS) -> Machine:
    """The machine this process is on; the cores it may use, the memory its container may."""
    count = torch.cuda.device_count()
    sizes = [torch.cuda.get_device_properties(index).total_memory for index in range(count)]
    memory = min([psutil.virtual_memory().total, *filter(None, map(_limit, limits))])
    return Machine(
        platform.node(),
        len(os.sched_getaffinity(0)),
        count,
        memory,
        min(sizes, default=None),
        cpu_bfloat16=_cpu_bfloat16(),
        gpu_bfloat16=count > 0 and torch.cuda.is_bf16_supported(including_emulation=False),
        libraries=installed_here(),
        torch_gpus=torch.backends.cuda.is_built(),
    )


def _cpu_bfloat16() -> str | None:
    if torch.cpu._is_amx_tile_supported():
        return "AMX"
    return "AVX512-BF16" if torch.cpu._is_avx512_bf16_supported() else None


def worker_memory(machines: Sequence[Machine], *, workers: int, on_gpu: bool, share: float = 1.0) -> int | None:
    """What one of `workers` gets on the smallest machine that runs any; workers on one machine share its memory.
    `share`: a worker's part of its GPU. None where a GPU did not say."""
    crowds = shares(machines, workers=workers, gpus=1 if on_gpu else 0)
    if not on_gpu:
        return min(one.memory_bytes // count for one, count in crowds)
    sizes = [one.gpu_memory_bytes for one, _ in crowds]
    return None if None in sizes or not sizes else int(share * min(filter(None, sizes)))


def _limit(path: str) -> int | None:
    try:
        text = Path(path).read_text(encoding="ascii").strip()
    except OSError:
        return None
    return int(text) if text.isdigit() else None


def is_out_of_memory(error: BaseException) -> bool:
    """Whether `error` says that there was not memory enough, of the process or of a GPU."""
    if isinstance(error, (MemoryError, torch.OutOfMemoryError)):
        return True
    return isinstance(error, RuntimeError) and ALLOCATORS.search(str(error)) is not None


def keep_few_products() -> None:
    """Bounds the code that oneDNN keeps for products of this process on CPUs, unless the user has. Each size has its
    own: by default up to 1,024 are kept, which take a gigabyte. To be called before the first product."""
    os.environ.setdefault("ONEDNN_PRIMITIVE_CACHE_CAPACITY", "64")


def map_large_tensors() -> None:
    """Has the C library map every block of 4 MiB and more on its own, unless a hole on its heap takes it, and give it
    back when it is freed; to be called before there are such holes. It begins with 128 KiB, and then learns from the
    blocks it sees to keep up to 32 MiB on its heap, in whose holes later tensors do not fit: two workers that shared
    all of a 135M model had up to a gigabyte of holes each, and so a quarter of that. Smaller bounds leave fewer holes,
    but mapping anew takes time: at 128 KiB there are none, and steps took half as long again. Does nothing but under
    glibc."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 4 * 2**20)


def settle() -> None:
    """To be called once a process that stays has imported what it needs: Python then no longer goes through that, a
    million objects, whenever it looks for what nobody refers to."""
    gc.collect()
    gc.freeze()


def release_heap() -> None:
    """Gives freed memory back to the system. What converting a model's weights freed stays with the C library
    otherwise, in holes that a training step's larger tensors do not fill. Does nothing but under glibc."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)


def measure_flops(dtype: str, device: str = "cpu", *, seconds: float = 0.5, size: int = 1024) -> float:
    """Floating point operations a second of square matrix products in `dtype`, over about `seconds`."""
    left = torch.randn(size, size, device=device).to(getattr(torch, dtype))
    right = torch.randn(size, size, device=device).to(getattr(torch, dtype))
    float((left @ right)[0, 0])  # warm: the first product loads kernels
    count, start = 0, time.perf_counter()
    while (spent := time.perf_counter() - start) < seconds:
        float((left @ right)[0, 0])  # reading a number waits for the device
        count += 1
    return 2 * size**3 * count / spent
