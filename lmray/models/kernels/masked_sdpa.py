"""Keeps SDPA with a dense mask away from three faults of PyTorch's GPU kernels, none of which raises an error.

- cuDNN's backward pass returns NaN for a head whose scores are all very low, as some of Qwen2.5's are, if the length
  is 64 more than a multiple of 128 (pytorch/pytorch#196678). So cuDNN is not used.
- The memory-efficient kernel reads another row of the mask for a query that is alone in its block, if there is one
  key-value head and no gradient (pytorch/pytorch#191937). That query is a prompt's last, so it gets a call of its own.
- Before PyTorch 2.13, that kernel indexes the mask in 32 bits (pytorch/pytorch#187227). So a call gets no more of it.

Shapes: B sequences, H query heads, K key-value heads, Q queries, L keys, D head size.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import AttentionInterface

BACKENDS = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]
"""All but cuDNN."""
QUERY_BLOCK = 32
"""The memory-efficient kernel takes queries in blocks of this size, or of twice as many."""
MAX_MASK_ELEMENTS = 2**32
"""Per sequence and head."""


def guard_sdpa() -> None:
    """Wraps the `sdpa` attention of `transformers` in `GuardedSdpa`, for all models of this process. Call it once."""
    AttentionInterface.register("sdpa", GuardedSdpa(AttentionInterface()["sdpa"]))


@dataclass(frozen=True)
class GuardedSdpa:
    """An attention function of `transformers`, with the results of the `stock` one."""

    stock: Callable[..., Any]

    def __call__(
        self,
        module: torch.nn.Module,
        query: torch.Tensor,
        key: torch.Tensor,
        value: torch.Tensor,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        mask = args[0] if args else kwargs.get("attention_mask")
        if mask is None or query.is_cpu or query.shape[2] == 1:
            return self.stock(module, query, key, value, *args, **kwargs)

        kwargs.pop("attention_mask", None)
        with sdpa_kernel(BACKENDS):
            return self.attend_in_parts(module, query, key, value, mask, *args[1:], **kwargs)

    def attend_in_parts(
        self,
        module: torch.nn.Module,
        query_BHQD: torch.Tensor,
        key_BKLD: torch.Tensor,
        value_BKLD: torch.Tensor,
        mask_B1QL: torch.Tensor,
        *args: object,
        **kwargs: Any,
    ) -> Any:
        """The (B, Q, H, D) output, and no attention weights. Nearly always there is one part."""
        num_queries = query_BHQD.shape[2]
        has_gradient = torch.is_grad_enabled() and query_BHQD.requires_grad
        # `transformers` repeats a single key-value head without a copy, and the kernel then takes its shortcut.
        takes_shortcut = key_BKLD.shape[1] == 1 and not has_gradient
        sizes = split_queries(num_queries, key_BKLD.shape[2], takes_shortcut=takes_shortcut)
        if len(sizes) == 1:
            return self.stock(module, query_BHQD, key_BKLD, value_BKLD, mask_B1QL, *args, **kwargs)

        bias_BHQL = kwargs.get("position_bias")
        outputs = []
        start = 0
        for size in sizes:
            rows = slice(start, start + size)
            if bias_BHQL is not None:
                kwargs["position_bias"] = _take_rows(bias_BHQL, rows)
            part_BHQD = query_BHQD[:, :, rows]
            part_B1QL = _take_rows(mask_B1QL, rows)
            outputs.append(self.stock(module, part_BHQD, key_BKLD, value_BKLD, part_B1QL, *args, **kwargs)[0])
            start += size
        return torch.cat(outputs, dim=1), None


def split_queries(num_queries: int, num_keys: int, *, takes_shortcut: bool) -> list[int]:
    """The numbers of queries of consecutive calls that the memory-efficient kernel gets right."""
    sizes = []
    remaining = num_queries
    while remaining * num_keys > MAX_MASK_ELEMENTS:
        sizes.append(MAX_MASK_ELEMENTS // num_keys // QUERY_BLOCK * QUERY_BLOCK)
        remaining -= sizes[-1]

    if takes_shortcut and remaining > 1 and remaining % QUERY_BLOCK == 1:
        return [*sizes, remaining - 1, 1]
    return [*sizes, remaining]


def _take_rows(scores_XQL: torch.Tensor, rows: slice) -> torch.Tensor:
    if scores_XQL.shape[-2] == 1:  # the same for all queries
        return scores_XQL
    return scores_XQL[..., rows, :]
