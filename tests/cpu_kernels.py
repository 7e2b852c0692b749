"""Stand-ins for the GPU's attention kernels, so that the code around them runs on a CPU.

PyTorch's `varlen_attn` and its autograd are the real ones; only the two ATen operators below them get a CPU kernel,
the naive one of `tests.support.flash_attention`. FlexAttention gets its real block mask.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import torch
from torch.nn.attention.flex_attention import create_block_mask, create_mask
from transformers import AttentionInterface, masking_utils

from tests.support.flash_attention import _attend


@contextmanager
def use_cpu_kernels(
    *, window_shift: int = 0, gradient_factor: float = 1.0, ignores_traits: bool = False
) -> Iterator[list[str]]:
    """Yields the names of the kernels called. The arguments make `varlen` wrong in its window or its gradient, and
    FlexAttention drop sinks and soft caps."""
    calls: list[str] = []

    def attend(q, k, v, starts_q, starts_k, max_q, max_k, is_causal, scale, left, right):
        sizes_q, sizes_k = starts_q.diff().tolist(), starts_k.diff().tolist()
        assert starts_q.dtype == starts_k.dtype == torch.int32 and q.dtype == k.dtype == v.dtype
        assert 0 < min(sizes_q) <= max(sizes_q) <= max_q and max(sizes_k) <= max_k and q.shape[-1] % 8 == 0
        window = (left + window_shift if left >= 0 else left, right)
        rows = zip(q.float().split(sizes_q), k.float().split(sizes_k), v.float().split(sizes_k), strict=True)
        with torch.autocast("cpu", enabled=False):
            outputs = [_attend(*row, scale=scale, causal=is_causal, window=window, softcap=0.0) for row in rows]
        return torch.cat(outputs).to(q.dtype)

    def read_options(options):
        return options.get("scale"), options["window_size_left"], options["window_size_right"]

    def forward(q, k, v, starts_q, starts_k, max_q, max_k, dropout, is_causal, return_debug_mask, **options):
        calls.append("varlen")
        output = attend(q, k, v, starts_q, starts_k, max_q, max_k, is_causal, *read_options(options))
        return output, torch.zeros(q.shape[1], len(q)), torch.zeros(2), torch.zeros(()), torch.zeros(0)

    def backward(grad, q, k, v, out, lse, starts_q, starts_k, max_q, max_k, dropout, is_causal, *_, **options):
        keys, exclude = torch._C.DispatchKey, torch._C._SetExcludeDispatchKeyGuard  # a kernel runs below autograd
        with exclude(keys.AutogradFunctionality, False), exclude(keys.ADInplaceOrView, False), torch.enable_grad():
            inputs = [tensor.detach().requires_grad_() for tensor in (q, k, v)]
            output = attend(*inputs, starts_q, starts_k, max_q, max_k, is_causal, *read_options(options))
            dq, dk, dv = torch.autograd.grad(output, inputs, grad)
        return dq * gradient_factor, dk, dv

    def attend_flex(module, q, k, v, block_mask, scaling=None, softcap=None, s_aux=None, **_):
        """On a CPU, PyTorch has neither a backward pass nor sinks for it. This evaluates the block mask."""
        calls.append("flex")
        softcap, s_aux = (None, None) if ignores_traits else (softcap, s_aux)
        k, v = (tensor.repeat_interleave(q.shape[1] // k.shape[1], dim=1) for tensor in (k, v))
        scores = q @ k.transpose(2, 3) * scaling
        scores = softcap * torch.tanh(scores / softcap) if softcap else scores
        scores = scores.masked_fill(~create_mask(block_mask.mask_mod, len(q), 1, *scores.shape[2:], "cpu"), -torch.inf)
        if s_aux is not None:
            scores = torch.cat([scores, s_aux.view(1, -1, 1, 1).expand(*scores.shape[:3], 1)], dim=-1)
        return (scores.float().softmax(-1)[..., : k.shape[2]].to(v.dtype) @ v).transpose(1, 2).contiguous(), None

    with (
        torch.library._scoped_library("aten", "IMPL") as library,
        mock.patch.dict(AttentionInterface._global_mapping, flex_attention=attend_flex),
        mock.patch.object(masking_utils, "create_block_mask", lambda *a, _compile, **k: create_block_mask(*a, **k)),
    ):
        library.impl("_flash_attention_forward", forward, "CPU")
        library.impl("_flash_attention_backward", backward, "CPU")
        yield calls
