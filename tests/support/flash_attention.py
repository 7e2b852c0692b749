"""A reference implementation of FlashAttention in plain PyTorch, which `transformers` uses in place of `flash-attn`.

Shapes: N tokens of all sequences, B sequences of T tokens, H heads (K for keys and values), D head size.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
from transformers import PreTrainedModel

from lmray.models.transformers_internals import modeling_flash_attention_utils as flash


@contextmanager
def fake_flash_attention() -> Iterator[list[torch.Tensor | None]]:
    """Enables `flash_attention_2` on any device. Yields a list of each call's `cu_seqlens_q` (None if not varlen)."""
    calls: list[torch.Tensor | None] = []

    def varlen(
        q: torch.Tensor,
        k: torch.Tensor,
        v: torch.Tensor,
        *,
        cu_seqlens_q: torch.Tensor,
        cu_seqlens_k: torch.Tensor,
        max_seqlen_q: int,
        max_seqlen_k: int,
        softmax_scale: float | None = None,
        causal: bool = False,
        window_size: tuple[int, int] = (-1, -1),
        softcap: float = 0.0,
        dropout_p: float = 0.0,
    ) -> torch.Tensor:
        calls.append(cu_seqlens_q)
        sizes_q = cu_seqlens_q.diff().tolist()
        sizes_k = cu_seqlens_k.diff().tolist()
        if max(sizes_q) > max_seqlen_q or max(sizes_k) > max_seqlen_k or sum(sizes_q) != len(q):
            raise ValueError(f"{sizes_q} of {len(q)} tokens, at most {max_seqlen_q}: the kernel would skip tokens")
        options: dict[str, Any] = {"scale": softmax_scale, "causal": causal, "window": window_size, "softcap": softcap}
        rows = zip(q.split(sizes_q), k.split(sizes_k), v.split(sizes_k), strict=True)
        return torch.cat([_attend(*row, **options) for row in rows])

    def batched(
        q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, softmax_scale: float | None = None, **options: Any
    ) -> Any:
        calls.append(None)
        causal = options.get("causal", False)
        softcap = options.get("softcap", 0.0)
        window = options.get("window_size", (-1, -1))
        settings: dict[str, Any] = {"scale": softmax_scale, "causal": causal, "window": window, "softcap": softcap}
        return torch.stack([_attend(*row, **settings) for row in zip(q, k, v, strict=True)])

    patches: Any = {
        "_loaded_implementation": "flash_attention_2",
        "_flash_fn": batched,
        "_flash_varlen_fn": varlen,
        "_flash_with_kvcache_fn": None,
        "_pad_fn": flash._pad_input,
        "_unpad_fn": flash._unpad_input,
        "_process_flash_kwargs_fn": flash._lazy_define_process_function(varlen),
    }
    with (
        mock.patch.multiple(flash, **patches),
        mock.patch.dict(flash.FLASH_ATTENTION_COMPATIBILITY_MATRIX[2], general_availability_check=lambda: True),
        mock.patch.object(PreTrainedModel, "_flash_attn_can_dispatch", lambda *_, **__: True),
    ):
        yield calls


def _attend(
    q_THD: torch.Tensor,
    k_TKD: torch.Tensor,
    v_TKD: torch.Tensor,
    *,
    scale: float | None,
    causal: bool,
    window: tuple[int, int],
    softcap: float,
) -> torch.Tensor:
    """Attention over one sequence; the last query is aligned with the last key."""
    groups = q_THD.shape[1] // k_TKD.shape[1]
    k_THD, v_THD = (tensor.repeat_interleave(groups, dim=1) for tensor in (k_TKD, v_TKD))
    scores_HQT = torch.einsum("qhd,thd->hqt", q_THD, k_THD) * (scale or 1 / math.sqrt(q_THD.shape[-1]))
    if softcap:
        scores_HQT = softcap * torch.tanh(scores_HQT / softcap)
    positions_Q1 = torch.arange(len(k_THD) - len(q_THD), len(k_THD), device=q_THD.device)[:, None]
    ahead_QT = torch.arange(len(k_THD), device=q_THD.device) - positions_Q1
    masked_QT = ahead_QT > (0 if causal else window[1] if window[1] >= 0 else len(k_THD))
    if window[0] >= 0:
        masked_QT = masked_QT | (-ahead_QT > window[0])
    return torch.einsum("hqt,thd->qhd", scores_HQT.masked_fill(masked_QT, -math.inf).softmax(-1), v_THD)
