"""Self-distillation for pruning: the masked model is the student, and the same weights without masks are the teacher.

Hinton et al., "Distilling the Knowledge in a Neural Network", arXiv 1503.02531, at temperature 1.
Differs from the paper in: the teacher is not a second model, and changes as the student trains.
"""

from __future__ import annotations

from collections.abc import Callable

import torch

from lmray.data.batching.batch import Batch
from lmray.methods.base import Policy
from lmray.models.kernels.lm_loss import supervised_distillation_loss, supervised_lazy_logits
from lmray.ops.distillation import DistillationLoss
from lmray.pruning.gates import MaskGates


def make_distillation_loss(gates: MaskGates, weight: float) -> Callable[[Policy, Batch], torch.Tensor]:
    """A loss: cross-entropy plus `weight` times KL(teacher || student), in nats, summed over the supervised tokens."""

    def loss(policy: Policy, batch: Batch) -> torch.Tensor:
        model = policy.model
        training = model.training
        with gates.disabled():
            if training:  # the mask search sets the mode of each module itself
                model.eval()
            teacher = supervised_lazy_logits(model, batch.inputs, batch.labels_BT)
            if training:
                model.train()
        return supervised_distillation_loss(
            model, batch.inputs, batch.labels_BT, teacher, DistillationLoss(weight=weight)
        )

    return loss
