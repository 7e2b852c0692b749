"""Per-row cross-entropy with a trainable head, against all logits at once in float64."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F

from lmray.models.ops.recomputed_cross_entropy import recomputed_cross_entropy


@pytest.mark.parametrize("num_rows", [0, 7])
@pytest.mark.parametrize("trained", [(0, 1, 2), (1,), (0, 2)])
def test_losses_and_gradients_match_the_naive_formula(num_rows, trained):
    torch.manual_seed(0)
    inputs = [torch.randn(num_rows, 5), torch.randn(11, 5), torch.randn(11)]
    leaves = [inputs[index].requires_grad_() for index in trained]
    hidden, weight, bias = inputs
    targets = torch.tensor([3, 0, -100, 10, 3, 5, 1])[:num_rows]
    factors = torch.randn(num_rows)

    found = recomputed_cross_entropy(hidden, weight, targets, bias, num_chunk_rows=3)
    logits = F.linear(hidden.double(), weight.double(), bias.double())
    expected = F.cross_entropy(logits, targets, reduction="none").float()

    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(*(torch.autograd.grad(losses @ factors, leaves) for losses in (found, expected)))
