"""Pointwise operations between the matmuls of a decoder layer, eager or compiled to one kernel each.

Shapes: N tokens, I hidden size, E heads of which the first T get RoPE, D head size, F intermediate size.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Any

import torch
import torch.nn.functional as F


def rms_norm(x_NI: torch.Tensor, weight_I: torch.Tensor, eps: float) -> torch.Tensor:
    """Root-mean-square norm (arXiv 1910.07467, equation 4)."""
    return F.rms_norm(x_NI, weight_I.shape, weight_I, eps)


def add_rms_norm(
    x_NI: torch.Tensor, residual_NI: torch.Tensor, weight_I: torch.Tensor, eps: float
) -> tuple[torch.Tensor, torch.Tensor]:
    """Residual addition and the RMSNorm of the sum; returns both."""
    x_NI = x_NI + residual_NI
    return x_NI, rms_norm(x_NI, weight_I, eps)


def rotate(x_NTD: torch.Tensor, cos_N1D: torch.Tensor, sin_N1D: torch.Tensor) -> None:
    """RoPE (arXiv 2104.09864, equation 34), in place; the first half of the sines is negated."""
    rolled_NTD = x_NTD.roll(x_NTD.shape[-1] // 2, -1)
    x_NTD.mul_(cos_N1D).addcmul_(rolled_NTD, sin_N1D)


def gate(gate_NF: torch.Tensor, up_NF: torch.Tensor, activation: Callable[..., Any]) -> torch.Tensor:
    """Gated activation, the input of the MLP's down projection (arXiv 2002.05202, equation 5)."""
    return activation(gate_NF).mul_(up_NF)


@dataclass(frozen=True)
class PointwiseOps:
    """The four operations, replaceable by compiled versions."""

    rms_norm: Callable[..., torch.Tensor] = rms_norm
    add_rms_norm: Callable[..., tuple[torch.Tensor, torch.Tensor]] = add_rms_norm
    rotate: Callable[..., None] = rotate
    gate: Callable[..., torch.Tensor] = gate

    def compile(self) -> PointwiseOps:
        """The operations under `torch.compile` with dynamic shapes; each compiles on first use."""
        return PointwiseOps(**{op.name: torch.compile(getattr(self, op.name), dynamic=True) for op in fields(self)})
