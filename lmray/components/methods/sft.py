"""Supervised fine-tuning (SFT): next-token cross-entropy on the supervised tokens (the assistant's turns).

The loss is computed at supervised positions only, without materializing all their logits. `kl_to_base` adds
KL(base || policy) over the whole vocabulary at the same positions. Runs on every rank.
Differs from the paper in: nothing; there is no single paper.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.components.methods.base import Method, Objective, Policy

if TYPE_CHECKING:
    import torch

    from lmray.data.batching.batch import Batch


class Sft(Method):
    """Supervised fine-tuning."""

    kl_to_base: Annotated[float, Field(ge=0.0)] = 0.0
    """Coefficient of a KL penalty (nats/token) that holds the model close to its base, the same model with the adapter
    disabled. 0 turns it off, and saves a forward pass."""

    @property
    def needs_reference(self) -> bool:  # type: ignore[override]
        return self.kl_to_base > 0

    @property
    def distills(self) -> bool:
        return self.kl_to_base > 0

    def estimate_step_cost(self, steps: int) -> float:
        # The KL penalty adds the base model's forward pass, which costs half an adapter step.
        return steps * (1.5 if self.kl_to_base else 1.0)

    def objective(self) -> Objective:
        loss = self._loss_with_kl if self.kl_to_base else sft_loss
        return Objective("sft", loss, count=lambda batch: batch.num_supervised)

    def _loss_with_kl(self, policy: Policy, batch: Batch) -> torch.Tensor:
        """Cross-entropy plus `kl_to_base` times KL(base || policy), summed over the batch's supervised tokens."""
        from lmray.models.kernels.lm_loss import supervised_distillation_loss
        from lmray.models.ops.distillation import DistillationLoss

        # The penalty is distillation with the base model as the teacher.
        base_targets = policy.reference_targets(batch)
        loss = DistillationLoss(weight=self.kl_to_base)
        return supervised_distillation_loss(policy.model, batch.inputs, batch.targets, base_targets, loss)


def sft_loss(policy: Policy, batch: Batch) -> torch.Tensor:
    """Summed cross-entropy in nats over the batch's supervised tokens."""
    from lmray.models.kernels.lm_loss import supervised_loss

    return supervised_loss(policy.model, batch.inputs, batch.targets)
