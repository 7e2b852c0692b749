"""Attention on GPUs that stores nothing of a sequence's length squared, as attention functions of `transformers`.

Padding-free attention takes a micro-batch as one packed sequence, and needs no mask. `varlen` is PyTorch's own
FlashAttention for variable lengths, which needs no package and no compiler. FlexAttention, which is compiled, also
covers attention sinks and soft caps. A model uses either only in `forward_packed`; in any other call, such as
generation, it keeps the implementation that it was loaded with. That is mostly `sdpa`, for which `attend_sdpa` is
registered.

Shapes: B sequences of T queries and L keys, N tokens, H query heads, K key-value heads, D head size.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from importlib import import_module
from typing import Any

import torch
from transformers import AttentionInterface

from lmray.models.kernels.kept_attention import call_kernel
from lmray.models.kinds import unwrap_peft
from lmray.models.layers import use_attention
from lmray.models.ops.efficient_attention import attend_efficiently, would_use_math_kernel
from lmray.torch_internals import raise_recompile_limit

SDPA = "sdpa"
VARLEN = "varlen"
FLEX = "flex_attention"
PACKED_ATTENTION = (VARLEN, FLEX)
MAX_FLEX_VARIANTS = 64
"""FlexAttention is compiled for each kind of mask, with and without gradient, for a first length and for any."""
_ATTRIBUTE = "lmray_packed_attention"
_STOCK_SDPA = AttentionInterface()[SDPA]


def has_varlen_attention() -> bool:
    """Whether this PyTorch has `varlen_attn` with sliding windows and grouped queries."""
    try:
        parameters = inspect.signature(_import_varlen()).parameters
    except ImportError:
        return False
    return {"scale", "window_size", "enable_gqa"} <= parameters.keys()


def _import_varlen() -> Any:
    return import_module("torch.nn.attention.varlen").varlen_attn


def set_packed_attention(model: torch.nn.Module, name: str | None) -> None:
    """Makes `forward_packed` use `name`, one of PACKED_ATTENTION; None: the model's own implementation."""
    if name == VARLEN:
        _import_varlen()
    if name == FLEX:  # beyond the limit it would run uncompiled, and store all scores
        raise_recompile_limit(MAX_FLEX_VARIANTS)
    setattr(unwrap_peft(model), _ATTRIBUTE, name)


def get_packed_attention(model: torch.nn.Module) -> str | None:
    return getattr(unwrap_peft(model), _ATTRIBUTE, None)


def forward_packed(model: torch.nn.Module, inputs: Mapping[str, Any]) -> Any:
    """The output of `model` without a KV cache, with its packed attention if `inputs` has the example boundaries."""
    with use_packed_attention(model) if "cu_seq_lens_q" in inputs else nullcontext():
        return model(**inputs, use_cache=False)


def use_packed_attention(model: Any) -> AbstractContextManager[None]:
    name = get_packed_attention(model)
    return use_attention(model.config, name) if name else nullcontext()


def attend_varlen(
    _module: torch.nn.Module,
    query_1HND: torch.Tensor,
    key_1KND: torch.Tensor,
    value_1KND: torch.Tensor,
    attention_mask: torch.Tensor | None,
    *,
    cu_seq_lens_q: torch.Tensor,
    cu_seq_lens_k: torch.Tensor,
    max_length_q: int,
    max_length_k: int,
    key_indices: torch.Tensor | None = None,
    scaling: float | None = None,
    sliding_window: int | None = None,
    **options: object,
) -> tuple[torch.Tensor, None]:
    """Causal attention within each example, (1, N, H, D), as an attention function of `transformers`.

    `key_indices`: the tokens whose keys the examples attend to, if they share prefixes. An example then has more keys
    than queries. The kernel aligns its last query with its last key, for the window too: see `CausalBias._dispatch` in
    `torch/nn/attention/bias.py`, which computes lower-right causal attention with it.
    """
    unsupported = [name for name in ("softcap", "s_aux") if options.get(name) is not None]
    if unsupported or attention_mask is not None or options.get("dropout") or len(query_1HND) != 1:
        raise NotImplementedError("`varlen` attention takes one sequence, without mask, dropout, sinks or soft cap")
    device_type = query_1HND.device.type
    dtype = torch.get_autocast_dtype(device_type) if torch.is_autocast_enabled(device_type) else value_1KND.dtype
    query_NHD, key_NKD, value_NKD = (
        tensor.squeeze(0).transpose(0, 1).to(dtype) for tensor in (query_1HND, key_1KND, value_1KND)
    )
    if key_indices is not None:
        key_NKD = key_NKD.index_select(0, key_indices)
        value_NKD = value_NKD.index_select(0, key_indices)
    kernel = partial(
        torch.nn.attention.varlen.varlen_attn,  # type: ignore[attr-defined]
        query_NHD,
        key_NKD,
        value_NKD,
        cu_seq_lens_q,
        cu_seq_lens_k,
        max_length_q,
        max_length_k,
        scale=scaling,
        window_size=(sliding_window - 1 if sliding_window else -1, 0),
        enable_gqa=True,
    )
    return call_kernel(kernel).unsqueeze(0), None


def attend_sdpa(
    module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    dropout: float = 0.0,
    scaling: float | None = None,
    is_causal: bool | None = None,
    **options: object,
) -> tuple[torch.Tensor, None]:
    """The `sdpa` of `transformers`, (B, T, H, D), but never on a GPU's math kernel. `query` is (B, H, T, D), `key` and
    `value` are (B, K, L, D); some models pass them by these names."""
    if is_causal is None:
        is_causal = getattr(module, "is_causal", True)

    # The scores of a single query are few. A learned bias is as large as the scores, and has the model's dtype.
    is_exempt = query.shape[2] == 1 or options.get("position_bias") is not None
    if is_exempt or not would_use_math_kernel(query, key, value, has_mask=attention_mask is not None):
        kernel = partial(_STOCK_SDPA, module, query, key, value, attention_mask, dropout, scaling, is_causal, **options)
        return call_kernel(kernel, dropout=dropout)

    def attend(
        q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, mask: torch.Tensor | None, scale: float
    ) -> torch.Tensor:
        # From the module it would read that the heads are grouped, which they no longer are.
        kernel = partial(_STOCK_SDPA, None, q, k, v, mask, dropout, scale, is_causal, **options)
        return call_kernel(kernel, dropout=dropout)[0]

    return attend_efficiently(attend, query, key, value, attention_mask, scaling), None


AttentionInterface.register(SDPA, attend_sdpa)
AttentionInterface.register(VARLEN, attend_varlen)  # without a mask function, `transformers` builds no mask for it
