"""A stand-in for `flash-linear-attention` 0.6, whose import asks Triton's driver for a GPU. Its gated delta rule
allocates and saves what the real one does, and reads new boundaries from the device as that does. No FLOPs are counted.

Shapes: B sequences, T tokens, H value heads, K and V head sizes.
"""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec

import torch

from tests.dry_run.meter import Meter

CHUNK = 64
FORWARD_LAUNCHES = 7
BACKWARD_LAUNCHES = 10


def install_fla(meter: Meter) -> None:
    """Call before a hybrid architecture is imported."""
    last_boundaries = None

    def chunk_gated_delta_rule(
        q, k, v, g, beta, initial_state=None, output_final_state=False, use_qk_l2norm_in_kernel=False, cu_seqlens=None
    ):
        nonlocal last_boundaries
        assert cu_seqlens is None or len(q) == 1
        if cu_seqlens is not None and cu_seqlens is not last_boundaries:
            last_boundaries = cu_seqlens
            cu_seqlens.tolist()
        state_BHKV = g.new_empty(len(v), v.shape[2], k.shape[3], v.shape[3]) if output_final_state else None
        return _DeltaRule.apply(meter, q.contiguous(), k.contiguous(), v.contiguous(), g, beta), state_BHKV

    for name in ("fla", "fla.ops", "fla.ops.gated_delta_rule"):
        sys.modules[name] = module_from_spec(ModuleSpec(name, None, is_package=True))
    sys.modules["fla.ops.gated_delta_rule"].chunk_gated_delta_rule = chunk_gated_delta_rule


class _DeltaRule(torch.autograd.Function):
    @staticmethod
    def forward(ctx, meter, q, k, v, g, beta):
        ctx.meter = meter
        ctx.save_for_backward(*map(torch.empty_like, (q, k, g)), v, beta, v.new_empty(*v.shape[:3], CHUNK))
        scratch = _allocate_scratch(k, v)
        for _ in range(FORWARD_LAUNCHES):
            meter.launch("gated_delta_rule")
        output = torch.empty_like(v)
        del scratch
        return output

    @staticmethod
    def backward(ctx, _gradient):
        q, k, g, v, beta, _ = ctx.saved_tensors
        scratch = [_allocate_scratch(k, v) for _ in range(2)]  # recomputed, and their gradients
        for _ in range(BACKWARD_LAUNCHES):
            ctx.meter.launch("gated_delta_rule_backward")
        gradients = [torch.empty_like(tensor) for tensor in (q, k, v, g, beta)]
        del scratch
        return None, *gradients


def _allocate_scratch(k: torch.Tensor, v: torch.Tensor) -> list[torch.Tensor]:
    """The state at each chunk, and three tensors of the values' size."""
    batch_size, length, num_heads, value_size = v.shape
    states = v.new_empty(batch_size, -(-length // CHUNK), num_heads, k.shape[3], value_size)
    return [states, *(torch.empty_like(v) for _ in range(3))]
