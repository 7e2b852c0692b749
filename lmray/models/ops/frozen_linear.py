"""Linear layers with frozen weights, y = W x + b, optionally with W prepacked for the CPU.

oneDNN's kernels use a blocked layout. An ordinary matrix is reordered on every call, which took 1.4 to 1.8 times as
long for 1 to 128 rows in bfloat16 with AMX. Shapes: N rows, I inputs, O outputs.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F

from lmray.torch_internals import apply_packed_linear, has_onednn_bfloat16, pack_linear_weight


class FrozenLinear:
    """A linear layer with a weight [O, I] and an optional bias [O]."""

    def __init__(self, weight_OI: torch.Tensor, bias_O: torch.Tensor | None):
        self.weight_OI = weight_OI
        self.bias_O = bias_O

    def __call__(self, x_NI: torch.Tensor) -> torch.Tensor:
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
