"""Per-example `dynamic` NTK scaling: frequencies depend on each example's own length, not on batching or packing.

Peng et al., "YaRN", arXiv 2309.00071, appendix B.2: beyond the original length, the frequency base grows with the
sequence. `transformers` uses the longest sequence seen since the last one below the original length; for a single
example in a fresh model, the two agree.

Generation with a KV cache also matches `transformers`: the prompt's keys are rotated for the prompt's length, and each
sampled token's for the length so far.

Shapes: B batch, T tokens, N tokens of the examples of one length, D head size.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from lmray.errors import ConfigError
from lmray.models.rope import DYNAMIC, uses_dynamic_rope

if TYPE_CHECKING:
    from lmray.models.types import HFModel


def compute_example_lengths(position_ids_BT: torch.Tensor) -> torch.Tensor:
    """(B, T): for each token, its example's last position plus one. An example ends where positions jump."""
    continues_BT = torch.zeros_like(position_ids_BT, dtype=torch.bool)
    continues_BT[:, 1:] = position_ids_BT[:, 1:] == position_ids_BT[:, :-1] + 1
    example_index_BT = (~continues_BT).cumsum(dim=-1) - 1
    lengths_BT = torch.zeros_like(position_ids_BT).scatter_reduce(-1, example_index_BT, position_ids_BT + 1, "amax")
    return lengths_BT.gather(-1, example_index_BT)


class _PerExampleRope(torch.nn.Module):
    """Mixin for a `transformers` rotary embedding that runs its forward once per example length."""

    original_inv_freq: torch.Tensor
    original_max_seq_len: int

    def forward(self, x: torch.Tensor, position_ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Cosine and sine, (B, T, D) each, in the dtype of `x`."""
        lengths_BT = compute_example_lengths(position_ids).clamp(min=self.original_max_seq_len)
        lengths = lengths_BT.unique().tolist()
        if len(lengths) == 1:
            return self._forward_one_length(x, position_ids)
        masks_BT = [lengths_BT == length for length in lengths]
        parts_1ND = [self._forward_one_length(x, position_ids[mask_BT][None]) for mask_BT in masks_BT]
        cos_BTD, sin_BTD = both = [x.new_empty(*position_ids.shape, part.shape[-1]) for part in parts_1ND[0]]
        for mask_BT, parts in zip(masks_BT, parts_1ND, strict=True):
            for output_BTD, part_1ND in zip(both, parts, strict=True):
                output_BTD[mask_BT] = part_1ND[0]
        return cos_BTD, sin_BTD

    def _forward_one_length(self, x: torch.Tensor, position_ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Resets the cached frequencies first, which `transformers` does only after a short sequence."""
        self.inv_freq = self.original_inv_freq
        self.max_seq_len_cached = self.original_max_seq_len
        return super().forward(x, position_ids)  # type: ignore[misc]


def enable_per_example_rope(model: HFModel) -> None:
    """Makes `dynamic` RoPE per-example, if the model has it. Raises ConfigError for a nonstandard rotary embedding."""
    if not uses_dynamic_rope(model.config):
        return
    embeddings = [module for module in model.modules() if getattr(module, "rope_type", None) == DYNAMIC]
    if not embeddings:
        problem = f"`{type(model).__name__}` has its own `dynamic` RoPE, based on the longest sequence of a batch"
        raise ConfigError("model.rope_scaling", problem, hint="use `yarn` or `linear`")
    for module in embeddings:
        kind = type(module)
        if not issubclass(kind, _PerExampleRope):
            module.__class__ = type(kind.__name__, (_PerExampleRope, kind), {})
