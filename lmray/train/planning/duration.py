"""Estimates a run's duration from its FLOPs and the machine's FLOP/s.

A trainable parameter costs 6 FLOPs per token (2 forward, 4 backward: Kaplan et al., arXiv 2001.08361, section 2.1); a
frozen one 4, since it needs no gradient. Attention adds 12 T Q per token and layer (T sequence length, Q query width).
The LM head is counted for supervised tokens only.
"""

from __future__ import annotations

from lmray.models.shape import ModelShape

FORMULA = "4 per frozen and 6 per trainable parameter and token, 12 T Q per token and layer for attention, plus head"
EFFICIENCY = (0.1, 0.25, 0.5)
"""Lowest, likely and highest fraction of matmul throughput that a training step reaches."""


def count_step_flops(shape: ModelShape, *, tokens: float, supervised: float, seq_length: float) -> float:
    """FLOPs of one optimizer step over `tokens`, of which `supervised` reach the head."""
    in_base = 4 + 2 * shape.trained_fraction
    matrices = in_base * (shape.base - shape.embedding) + 6 * shape.added
    attention = 12 * shape.layers * seq_length * shape.query_width
    return tokens * (matrices + attention) + supervised * in_base * shape.hidden * shape.vocabulary


def count_forward_flops(shape: ModelShape, *, tokens: float) -> float:
    return tokens * 2 * (shape.base - shape.embedding + shape.added)


def estimate_seconds(flops: float, flops_per_s: float) -> tuple[float, float, float]:
    """Shortest, likely and longest duration according to EFFICIENCY."""
    low, likely, high = EFFICIENCY
    return tuple(flops / (flops_per_s * share) for share in (high, likely, low))  # type: ignore[return-value]
