"""Fused SwiGLU, silu(gate) * up, which saves only gate and up for backward. Shazeer, arXiv 2002.05202, equation 6.

Shapes: N tokens, F intermediate size.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F


def swiglu(gate_up_NE: torch.Tensor) -> torch.Tensor:
    """silu(gate) * up, [N, F], for the concatenated `gate_up_NE`, E = 2 F."""
    return _Swiglu.apply(gate_up_NE)  # type: ignore[return-value]


class _Swiglu(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gate_up_NE: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(gate_up_NE)
        gate_NF, up_NF = gate_up_NE.chunk(2, dim=-1)
        return F.silu(gate_NF).mul_(up_NF)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> torch.Tensor:
        (gate_up_NE,) = ctx.saved_tensors
        (dy_NF,) = grads
        gate_NF, up_NF = gate_up_NE.chunk(2, dim=-1)
        dgate_up_NE = torch.empty(gate_up_NE.shape, dtype=gate_up_NE.dtype, device=gate_up_NE.device)
        dgate_NF, dup_NF = dgate_up_NE.chunk(2, dim=-1)
        torch.mul(dy_NF, F.silu(gate_NF), out=dup_NF)
        dgate_NF.copy_(torch.ops.aten.silu_backward(dy_NF * up_NF, gate_NF))
        return dgate_up_NE
