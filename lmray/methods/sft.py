"""Supervised fine-tuning (SFT): next-token cross-entropy on the supervised tokens (the assistant's turns).

The loss is computed at supervised positions only, without materializing all their logits. Runs on every rank.
Differs from the paper in: nothing; there is no single paper.
"""

from __future__ import annotations

import torch

from lmray.data.batching.batch import Batch
from lmray.methods.base import Method, Objective, Policy
from lmray.models.kernels.lm_loss import supervised_loss


class Sft(Method):
    """Supervised fine-tuning."""

    def objective(self) -> Objective:
        return Objective("sft", sft_loss, lambda batch: batch.num_supervised)


def sft_loss(policy: Policy, batch: Batch) -> torch.Tensor:
    """Summed cross-entropy in nats over the batch's supervised tokens."""
    return supervised_loss(policy.model, batch.inputs, batch.labels_BT)
