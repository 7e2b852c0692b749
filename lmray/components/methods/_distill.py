"""Distillation losses that methods share: from a teacher model, and pruning's self-distillation.

    loss = (1 - alpha) cross_entropy + alpha temperature^2 divergence(teacher, student)

Hinton et al., "Distilling the Knowledge in a Neural Network", arXiv 1503.02531, section 2. In self-distillation the
masked model is the student, and the same weights without masks are a teacher that changes as the student trains.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field, model_validator

from lmray.components.methods._teacher import TeacherSpec
from lmray.components.methods.base import Policy
from lmray.config import Config

if TYPE_CHECKING:
    import torch

    from lmray.components.pruning.gates import MaskGates
    from lmray.data.batching.batch import Batch

DEFAULT_ALPHA = DEFAULT_BETA = 0.5


class DistillationArgs(Config):
    """Settings of the loss against a teacher model."""

    divergence: Literal["forward_kl", "reverse_kl", "jsd"] = "forward_kl"
    """`forward_kl`: KL(teacher || student), which covers all that the teacher may say. `reverse_kl`: KL(student ||
    teacher), which seeks the teacher's modes. `jsd`: the generalized Jensen-Shannon divergence."""
    temperature: Annotated[float, Field(gt=0.0)] = 1.0
    """Divides both models' logits in the divergence, which is then multiplied by its square."""
    alpha: Annotated[float, Field(gt=0.0, le=1.0)] | None = None
    """Weight of the divergence; the label loss gets 1 - `alpha`. Default: 0.5, and 1 in on-policy distillation."""
    beta: Annotated[float, Field(gt=0.0, lt=1.0)] = DEFAULT_BETA
    """The teacher's share of the mixture in `jsd`. Near 0 it behaves like a scaled forward KL, near 1 like a scaled
    reverse KL."""
    top_k: Annotated[int, Field(ge=1)] | None = None
    """Compares only the teacher's `top_k` likeliest tokens and the total probability of all others, and caches them on
    disk across epochs and runs. Default: the whole vocabulary, from a teacher pass in every step."""

    @model_validator(mode="after")
    def _check_beta(self):
        if self.beta != DEFAULT_BETA and self.divergence != "jsd":
            raise ValueError(f"`beta` applies to `jsd`, not to `{self.divergence}`; hint: `divergence: jsd`")
        return self

    def make_loss(self, default_alpha: float = DEFAULT_ALPHA) -> Callable[[Policy, Batch], torch.Tensor]:
        """The loss against the policy's teacher, in nats, summed over the supervised tokens."""
        from lmray.models.kernels.lm_loss import supervised_distillation_loss
        from lmray.models.ops.distillation import DistillationLoss

        alpha = self.alpha or default_alpha
        mixed = DistillationLoss(1 - alpha, alpha, self.divergence, self.temperature, self.beta)

        def loss(policy: Policy, batch: Batch) -> torch.Tensor:
            teacher = policy.teacher_targets(batch)
            return supervised_distillation_loss(policy.model, batch.inputs, batch.targets, teacher, mixed)

        return loss


class PruningTeacher(DistillationArgs, TeacherSpec):
    """A frozen model that a pruned one learns from, with the loss settings of `method: distill`."""


def make_distillation_loss(gates: MaskGates, weight: float) -> Callable[[Policy, Batch], torch.Tensor]:
    """Self-distillation: cross-entropy plus `weight` times KL(teacher || student), summed over supervised tokens."""
    from lmray.models.kernels.lm_loss import supervised_distillation_loss, supervised_lazy_logits
    from lmray.models.ops.distillation import DistillationLoss

    def loss(policy: Policy, batch: Batch) -> torch.Tensor:
        model = policy.model
        training = model.training
        with gates.disabled():
            if training:  # the mask search sets the mode of each module itself
                model.eval()
            teacher = supervised_lazy_logits(model, batch.inputs, batch.targets)
            if training:
                model.train()
        return supervised_distillation_loss(
            model, batch.inputs, batch.targets, teacher, DistillationLoss(weight=weight)
        )

    return loss
