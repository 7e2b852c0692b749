"""The GPUs that the dry run can pretend to be, and the attention kernel that PyTorch chooses on each."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Gpu:
    device_name: str
    capability: tuple[int, int]
    memory_bytes: int
    num_multiprocessors: int

    @property
    def is_ampere_or_newer(self) -> bool:
        return self.capability >= (8, 0)


GPUS = {
    "T4": Gpu("Tesla T4", (7, 5), 15 * 2**30, 40),
    "A10G": Gpu("NVIDIA A10G", (8, 6), 22 * 2**30, 80),
    "L4": Gpu("NVIDIA L4", (8, 9), 22 * 2**30, 58),
    "H100": Gpu("NVIDIA H100 80GB HBM3", (9, 0), 79 * 2**30, 132),
}


@dataclass(frozen=True)
class SdpaCall:
    """What the choice of a kernel depends on, in a call of `scaled_dot_product_attention`."""

    dtype: str
    head_size: int = 128
    has_mask: bool = False
    has_grouped_queries: bool = False
    """There are fewer key-value heads than query heads."""
    is_causal_with_more_keys: bool = False
    needs_gradient: bool = True
    allows_cudnn: bool = True
    """`sdpa_kernel` can rule it out."""


def choose_sdpa_kernel(gpu: Gpu, call: SdpaCall) -> str:
    """`cudnn`, `flash`, `efficient` or `math`, by the rules of PyTorch 2.13's `select_sdp_backend`, which a CPU build
    does not have. Only `math` stores all scores."""
    is_half = call.dtype in ("float16", "bfloat16")
    is_aligned = call.head_size % 8 == 0

    if call.allows_cudnn and gpu.capability == (9, 0) and is_half and is_aligned and call.head_size <= 128:
        return "cudnn"

    # The backward pass of some head sizes needs more shared memory than these GPUs have.
    lacks_memory = (8, 6) <= gpu.capability <= (8, 9) and call.needs_gradient and 192 < call.head_size <= 224
    needs_mask = call.has_mask or call.is_causal_with_more_keys
    if gpu.is_ampere_or_newer and is_half and call.head_size <= 256 and not needs_mask and not lacks_memory:
        return "flash"

    has_dtype = call.dtype in ("float16", "float32") or (call.dtype == "bfloat16" and gpu.is_ampere_or_newer)
    if has_dtype and is_aligned and not call.has_grouped_queries:
        return "efficient"
    return "math"
