"""NEFTune: noise on the input embeddings during training.

Jain et al., "NEFTune: Noisy Embeddings Improve Instruction Finetuning", arXiv 2310.05914, algorithm 1: each element of
an embedded example of L tokens gets uniform noise from [-1, 1] alpha / sqrt(L D).
Differs from the paper in: L is the example's own length even in padded or packed sequences, so the noise scale does not
depend on packing.

Shapes: B batch, T positions, D hidden size.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch


@contextmanager
def add_embedding_noise(model: Any, alpha: float, lengths_BT: torch.Tensor) -> Iterator[None]:
    """Adds noise from the global RNG within the block, in training mode. `lengths_BT`: each token's example length."""

    def add(_embedding: torch.nn.Module, _args: object, embedded_BTD: torch.Tensor) -> torch.Tensor:
        if not model.training:
            return embedded_BTD
        scale_BT = alpha / torch.sqrt(lengths_BT * float(embedded_BTD.shape[-1]))
        noise_BTD = torch.empty_like(embedded_BTD).uniform_(-1, 1)
        return embedded_BTD + noise_BTD * scale_BT[..., None].to(embedded_BTD.dtype)

    handle = model.get_input_embeddings().register_forward_hook(add)
    try:
        yield
    finally:
        handle.remove()
