"""The distillation loss and its gradients against their definitions, token by token in float64."""

from __future__ import annotations

import math
from functools import partial

import pytest
import torch

from lmray.models.ops.distillation import DistillationLoss, select_top_k
from tests.unit.models.ops.naive_distillation import naive_divergence, naive_loss

DIVERGENCES = ("forward_kl", "reverse_kl", "jsd")
N, D, V, W = 7, 6, 23, 19


def make_teacher(logits_NW, loss, k):
    return logits_NW.__getitem__ if k is None else select_top_k(logits_NW, k, loss.temperature)


@pytest.mark.parametrize("divergence", DIVERGENCES)
@pytest.mark.parametrize("k", [None, 4])
@pytest.mark.parametrize(("label_weight", "temperature"), [(0.3, 2.0), (0.0, 1.0)])
@pytest.mark.parametrize("form", ["hidden", "logits"])
def test_loss_and_gradients_equal_the_naive_ones(divergence, k, label_weight, temperature, form):
    loss = DistillationLoss(label_weight, 0.7, divergence, temperature, beta=0.2)
    leaves = [torch.randn(*shape, requires_grad=True) for shape in ((N, D), (V, D), (V,))]
    exact = [leaf.detach().double().requires_grad_() for leaf in leaves]
    teacher_NW, targets_N = 3 * torch.randn(N, W), torch.randint(W, (N,))
    expected = naive_loss(torch.nn.functional.linear(*exact), teacher_NW, targets_N, loss, k)
    options = {"teacher": make_teacher(teacher_NW, loss, k), "num_chunk_rows": 3}
    if form == "hidden":
        found = loss.sum_from_hidden(leaves[0], leaves[1], targets_N, leaves[2], **options)
    else:
        found = loss.sum_from_logits(torch.nn.functional.linear(*leaves), targets_N, **options)
    assert found.item() == pytest.approx(expected.item(), rel=1e-5)
    gradients = torch.autograd.grad(found / 5, leaves), torch.autograd.grad(expected / 5, exact)
    for gradient, wanted in zip(*gradients, strict=True):
        torch.testing.assert_close(gradient, wanted.float(), rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("divergence", DIVERGENCES)
def test_top_k_is_a_lower_bound_that_grows_to_the_full_divergence(divergence):
    loss, student_NW, teacher_NW = DistillationLoss(0.0, 1.0, divergence), torch.randn(N, W), torch.randn(N, W)

    def compute(logits_NW, k):
        return loss.sum_from_logits(logits_NW, torch.zeros(N).long(), teacher=make_teacher(teacher_NW, loss, k)).item()

    values = [compute(student_NW, k) for k in (1, 4, 12, W - 1)]
    assert 0 < values[0] < values[1] < values[2] < values[3] == pytest.approx(compute(student_NW, None), rel=1e-5)
    assert compute(teacher_NW, 4) == pytest.approx(0, abs=1e-5)


@pytest.mark.parametrize("divergence", DIVERGENCES)
def test_top_k_leaves_out_the_divergence_within_the_tail(divergence):
    loss, student_1W, teacher_1W = DistillationLoss(0.0, 1.0, divergence), torch.randn(1, W), torch.randn(1, W)
    full, top = (
        loss.sum_from_logits(student_1W, torch.zeros(1).long(), teacher=make_teacher(teacher_1W, loss, k)).item()
        for k in (None, 4)
    )
    p, q = (one[0].double().softmax(0)[teacher_1W[0].argsort()[:-4]] for one in (teacher_1W, student_1W))
    kl = lambda a, b: a.sum() * naive_divergence(a / a.sum(), b / b.sum(), DistillationLoss())  # noqa: E731
    expected = {"forward_kl": kl(p, q), "reverse_kl": kl(q, p), "jsd": (kl(p, p + q) + kl(q, p + q)) / 2}[divergence]
    assert full - top == pytest.approx(float(expected), abs=1e-5)
    assert divergence != "jsd" or full - top <= math.log(2) * max(p.sum(), q.sum())


@pytest.mark.parametrize("divergence", DIVERGENCES)
@pytest.mark.parametrize("k", [None, 2])
def test_confident_models_that_disagree_have_a_finite_gradient(divergence, k):
    loss, teacher_NW = DistillationLoss(0.0, 1.0, divergence), 200 * torch.eye(N, W)
    student_NW, targets_N = teacher_NW.roll(1, dims=0).requires_grad_(), torch.zeros(N).long()
    found = loss.sum_from_logits(student_NW, targets_N, teacher=make_teacher(teacher_NW, loss, k))
    assert found.item() == pytest.approx(naive_loss(student_NW, teacher_NW, targets_N, loss, k).item(), rel=1e-5)
    assert torch.autograd.grad(found, student_NW)[0].isfinite().all()


def test_the_teacher_is_read_one_chunk_at_a_time():
    teacher_NW, asked = torch.randn(N, W), []
    teacher = lambda rows: asked.append(rows) or teacher_NW[rows]  # noqa: E731
    inputs = torch.randn(N, D), torch.randn(V, D), torch.zeros(N).long()
    DistillationLoss().sum_from_hidden(*inputs, teacher=teacher, num_chunk_rows=3)
    assert asked == [slice(0, 3), slice(3, 6), slice(6, 7)]


def test_no_rows_give_a_zero_with_gradient():
    hidden_ND, weight_VD = torch.zeros(0, D, requires_grad=True), torch.randn(V, D)
    options = {"targets_N": torch.zeros(0).long(), "teacher": torch.zeros(0, W).__getitem__}
    loss = DistillationLoss()
    for compute in (
        partial(loss.sum_from_hidden, hidden_ND, weight_VD),
        partial(loss.sum_from_logits, hidden_ND @ weight_VD.T),
    ):
        found = compute(**options)
        assert found.item() == 0 and torch.autograd.grad(found, hidden_ND)[0].shape == (0, D)
