"""Prepacked and tiled weights against the ordinary matmul."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import torch

from lmray.models.ops import frozen_linear
from lmray.models.ops.frozen_linear import FrozenLinear, PackedLinear, can_pack

BFLOAT16 = FrozenLinear(torch.zeros(2, 3, dtype=torch.bfloat16), None)


@pytest.mark.skipif(not can_pack(BFLOAT16), reason="this processor has no faster layout")
@pytest.mark.parametrize("num_rows", [1, 5, 64])
@pytest.mark.parametrize("has_bias", [False, True])
def test_packed_weights_give_the_same_output(num_rows, has_bias):
    torch.manual_seed(0)
    weight, bias = torch.randn(24, 48), torch.randn(24)
    x = torch.randn(num_rows, 48).bfloat16()
    plain = FrozenLinear(weight.bfloat16(), bias.bfloat16() if has_bias else None)
    exact = x.double() @ plain.weight_OI.double().T + (plain.bias_O.double() if has_bias else 0)
    assert torch.allclose(PackedLinear(plain)(x).double(), exact, rtol=2**-7, atol=2**-5)


def test_packed_or_non_bfloat16_weights_are_not_packed():
    assert not can_pack(FrozenLinear(torch.zeros(2, 3), None))
    assert not can_pack(FrozenLinear(BFLOAT16.weight_OI.to("meta"), None))
    if can_pack(BFLOAT16):
        assert not can_pack(PackedLinear(BFLOAT16))


@pytest.mark.parametrize(
    ("num_rows", "num_outputs", "has_bias", "is_intel", "is_tiled"),
    [
        (4, 512, False, True, True),
        (15, 528, False, True, True),
        (3, 512, False, True, False),
        (16, 512, False, True, False),
        (8, 513, False, True, False),
        (8, 64, False, True, False),
        (8, 512, True, True, False),
        (8, 512, False, False, False),
    ],
)
def test_small_batches_are_tiled_with_the_same_output(monkeypatch, num_rows, num_outputs, has_bias, is_intel, is_tiled):
    monkeypatch.setattr(frozen_linear, "_has_intel_avx512_kernels", lambda: is_intel)
    torch.manual_seed(0)
    # Sums of small integers are exact in any order, and so on any processor.
    weight = torch.randint(-8, 8, (num_outputs, 512)).float()
    x = torch.randint(-8, 8, (num_rows, 512)).float()
    bias = torch.ones(num_outputs) if has_bias else None
    linear = FrozenLinear(weight, bias)
    weight += 1  # as an optimizer does between rollouts

    with patch("torch.bmm", wraps=torch.bmm) as bmm:
        y = linear(x)
    assert bmm.called == is_tiled
    assert y.is_contiguous()
    assert torch.equal(y, torch.nn.functional.linear(x, weight, bias))
