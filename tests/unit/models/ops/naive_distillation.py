"""The distillation loss from its definition, token by token in float64."""

from __future__ import annotations

import torch

from lmray.models.ops.distillation import DistillationLoss


def naive_divergence(p: torch.Tensor, q: torch.Tensor, loss: DistillationLoss) -> torch.Tensor:
    """Between the teacher's probabilities `p` and the student's `q`."""
    m = loss.beta * p + (1 - loss.beta) * q
    return {
        "forward_kl": p * (p / q).log(),
        "reverse_kl": q * (q / p).log(),
        "jsd": loss.beta * p * (p / m).log() + (1 - loss.beta) * q * (q / m).log(),
    }[loss.divergence].sum()


def naive_loss(student_NV, teacher_NW, targets_N, loss: DistillationLoss, k: int | None = None) -> torch.Tensor:
    total = torch.zeros((), dtype=torch.float64)
    for student, teacher, target in zip(student_NV.double(), teacher_NW.double(), targets_N, strict=True):
        p, q = ((logits[: len(teacher)] / loss.temperature).softmax(0) for logits in (teacher, student))
        if k is not None:
            top = teacher.topk(k).indices.tolist()
            rest = [token for token in range(len(teacher)) if token not in top]
            p, q = (torch.cat([one[top], one[rest].sum()[None]]) for one in (p, q))
        total = total - loss.label_weight * student.softmax(0)[target].log()
        total = total + loss.weight * loss.temperature**2 * naive_divergence(p, q, loss)
    return total
