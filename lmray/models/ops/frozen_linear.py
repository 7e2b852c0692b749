"""Linear layers with frozen weights, y = W x + b, optionally with W prepacked for the CPU.

oneDNN's kernels use a blocked layout. An ordinary matrix is reordered on every call, which took 1.4 to 1.8 times as
long for 1 to 128 rows in bfloat16 with AMX.

Shapes: N rows, I inputs, O outputs, T tiles, S outputs of a tile.
"""

from __future__ import annotations

from functools import cache

import torch
import torch.nn.functional as F

from lmray.torch_internals import apply_packed_linear, has_mkl_and_avx512, has_onednn_bfloat16, pack_linear_weight

TILED_ROWS = range(4, 16)
"""For these numbers of rows, MKL's float32 matmul takes as long as if it read the whole weight once for every three
rows. A tile of the weight stays in the CPU cache between those passes. From 16 rows on, tiles are slower."""
TILE_SIZE = 16
MIN_TILED_BYTES = 2**20
"""A smaller weight stays in the CPU cache as a whole."""


class FrozenLinear:
    """A linear layer with a weight [O, I] and an optional bias [O]."""

    def __init__(self, weight_OI: torch.Tensor, bias_O: torch.Tensor | None):
        self.weight_OI = weight_OI
        self.bias_O = bias_O
        # A bias that is added after the matmul could round differently.
        self._can_tile = bias_O is None and _gains_from_tiles(weight_OI)

    def __call__(self, x_NI: torch.Tensor) -> torch.Tensor:
        if self._can_tile and len(x_NI) in TILED_ROWS:
            return _multiply_in_tiles(x_NI, self.weight_OI)
        return F.linear(x_NI, self.weight_OI, self.bias_O)


class PackedLinear:
    """A prepacked copy of a `FrozenLinear` that passes `can_pack`."""

    def __init__(self, linear: FrozenLinear):
        self._packed = pack_linear_weight(linear.weight_OI)
        self._bias_O = linear.bias_O

    def __call__(self, x_NI: torch.Tensor) -> torch.Tensor:
        return apply_packed_linear(x_NI, self._packed, self._bias_O)


def can_pack(linear: FrozenLinear | PackedLinear) -> bool:
    """Whether prepacking applies: unpacked bfloat16 weights on a CPU that supports bf16."""
    if isinstance(linear, PackedLinear) or not torch.backends.mkldnn.is_available():
        return False
    weight_OI = linear.weight_OI
    is_bfloat16 = weight_OI.dtype == torch.bfloat16 and has_onednn_bfloat16()
    return weight_OI.device.type == "cpu" and is_bfloat16


def _multiply_in_tiles(x_NI: torch.Tensor, weight_OI: torch.Tensor) -> torch.Tensor:
    """Computes x W^T one tile of W at a time. The tiles are views, so the weight is not copied."""
    tiles_TSI = weight_OI.unflatten(0, (-1, TILE_SIZE))
    y_TNS = torch.bmm(x_NI.expand(len(tiles_TSI), -1, -1), tiles_TSI.mT)
    return y_TNS.transpose(0, 1).flatten(1)


def _gains_from_tiles(weight_OI: torch.Tensor) -> bool:
    if not weight_OI.is_cpu or weight_OI.dtype != torch.float32 or not weight_OI.is_contiguous():
        return False
    return weight_OI.nbytes >= MIN_TILED_BYTES and len(weight_OI) % TILE_SIZE == 0 and _has_intel_avx512_kernels()


@cache
def _has_intel_avx512_kernels() -> bool:
    """Whether MKL runs the kernels on which tiles were measured."""
    return has_mkl_and_avx512("GenuineIntel")
