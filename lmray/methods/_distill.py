"""Self-distillation for pruning: the masked model is the student, and the same weights without masks are the teacher.

Hinton et al., "Distilling the Knowledge in a Neural Network", arXiv 1503.02531, at temperature 1.
Differs from the paper in: the teacher is not a second model, and changes as the student trains.
Shapes: N supervised tokens, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from lmray.data.batching.batch import Batch
from lmray.methods.base import Policy
from lmray.models.kernels.lm_loss import supervised_logits
from lmray.ops.cross_entropy import cross_entropy_sum
from lmray.pruning.gates import MaskGates


def make_distillation_loss(gates: MaskGates, weight: float) -> Callable[[Policy, Batch], torch.Tensor]:
    """A loss: cross-entropy plus `weight` times KL(teacher || student), in nats, summed over the supervised tokens."""

    def loss(policy: Policy, batch: Batch) -> torch.Tensor:
        model = policy.model
        training = model.training
        with torch.no_grad(), gates.disabled():
            if training:  # the mask search sets the mode of each module itself
                model.eval()
            teacher_NV, _ = supervised_logits(model, batch.inputs, batch.labels_BT)
            if training:
                model.train()
        logits_NV, targets_N = supervised_logits(model, batch.inputs, batch.labels_BT)
        teacher_logprobs_NV, logprobs_NV = teacher_NV.float().log_softmax(-1), logits_NV.float().log_softmax(-1)
        kl = torch.nn.functional.kl_div(logprobs_NV, teacher_logprobs_NV, reduction="sum", log_target=True)
        return cross_entropy_sum(logits_NV, targets_N) + weight * kl

    return loss
