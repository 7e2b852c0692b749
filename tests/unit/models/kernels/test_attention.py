"""`sdpa` gives a GPU's kernels inputs that a fused one takes, and computes what `transformers` does."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from transformers import AttentionInterface

from lmray.models.kernels.attention import SDPA, attend_sdpa
from lmray.models.ops import efficient_attention

T4 = 7
H100 = 9


def attend(module, inputs, mask):
    output, _ = AttentionInterface()[SDPA](module, *inputs, mask)
    return output, torch.autograd.grad(output.float().square().sum(), inputs)


@pytest.mark.parametrize("is_causal", [True, False])
@pytest.mark.parametrize(
    ("capability", "dtype", "head_size", "has_mask", "expected"),
    [
        (H100, torch.bfloat16, 8, False, (2, 8, torch.bfloat16)),  # the flash kernel takes grouped queries
        (H100, torch.float32, 8, False, (4, 8, torch.float32)),
        (H100, torch.bfloat16, 10, True, (4, 16, torch.bfloat16)),
        (T4, torch.float16, 8, False, (4, 8, torch.float16)),
        (T4, torch.float32, 10, False, (4, 16, torch.float32)),
        (T4, torch.bfloat16, 8, True, (4, 8, torch.float32)),
    ],
)
def test_kernel_gets_inputs_that_it_takes(monkeypatch, capability, dtype, head_size, has_mask, expected, is_causal):
    torch.manual_seed(0)
    inputs = [torch.randn(2, heads, 5, head_size, dtype=dtype, requires_grad=True) for heads in (4, 2, 2)]
    mask = torch.randn(2, 1, 5, 5, dtype=dtype) if has_mask else None
    module = SimpleNamespace(num_key_value_groups=2, is_causal=is_causal)
    on_cpu = attend(module, inputs, mask)

    calls = []
    stock = torch.nn.functional.scaled_dot_product_attention

    def record(query, key, value, **options):
        calls.append((key.shape[1], key.shape[3], key.dtype))
        assert options.get("enable_gqa", False) == (key.shape[1] != query.shape[1])
        return stock(query, key, value, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", record)
    monkeypatch.setattr(efficient_attention, "get_major_capability", lambda device: capability)
    on_gpu = attend(module, inputs, mask)

    assert calls == [expected]
    tolerance = max(1e-4, 32 * torch.finfo(dtype).eps)
    torch.testing.assert_close(on_gpu, on_cpu, atol=tolerance, rtol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("capability", [None, T4])
def test_compiles_without_a_graph_break(monkeypatch, capability):
    monkeypatch.setattr(efficient_attention, "get_major_capability", lambda device: capability)
    module = torch.nn.Module()
    module.num_key_value_groups = 2
    inputs = [torch.randn(2, heads, 5, 8) for heads in (4, 2, 2)]

    compiled = torch.compile(attend_sdpa, backend="eager", fullgraph=True, dynamic=True)
    torch.testing.assert_close(compiled(module, *inputs, None)[0], attend_sdpa(module, *inputs, None)[0])
