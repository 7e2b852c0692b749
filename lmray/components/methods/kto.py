"""Kahneman-Tversky Optimization (KTO): trains on unpaired completions that are labeled desirable or undesirable.

Ethayarajh et al., "KTO: Model Alignment as Prospect Theoretic Optimization", arXiv 2402.01306, equations 8 and 9. The
reference point z_0 is a KL estimate: the mean log-ratio of policy to reference model on mismatched completions, over
all micro-batches and ranks of a step. Runs on every rank.
Differs from the paper in: nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from lmray.components.methods._preference import count_pairs
from lmray.components.methods.base import DataKind, Method, Objective, Policy

if TYPE_CHECKING:
    import torch

    from lmray.data.batching.batch import Batch


class Kto(Method):
    """Kahneman-Tversky Optimization: preference training on completions with a binary label."""

    data_kind: ClassVar[DataKind] = "unpaired"
    needs_reference: ClassVar[bool] = True
    validation_metrics: ClassVar[tuple[str, ...]] = (
        "eval.preference_loss",
        "eval.preference_accuracy",
        "eval.preference_margin",
    )

    beta: Annotated[float, Field(gt=0.0)] = 0.1
    """Strength of the implicit KL penalty. Higher values hold the policy closer to the reference model."""
    desirable_weight: Annotated[float, Field(gt=0.0)] = 1.0
    """Loss weight of desirable completions."""
    undesirable_weight: Annotated[float, Field(gt=0.0)] = 1.0
    """Loss weight of undesirable completions. Weight times example count should differ by a third at most."""

    def objective(self) -> Objective:
        return Objective(
            self.name,
            self._loss,
            count_pairs,
            eval_metrics=self._eval_metrics,
            baseline=self._kl_estimate,
            metric_for_best="eval.preference_loss",
        )

    def losses(
        self, log_ratios_E: torch.Tensor, is_desirable_E: torch.Tensor, baseline: float | torch.Tensor
    ) -> torch.Tensor:
        """(E,) the loss of each completion, between 0 and its weight. `baseline`: the KL estimate z_0."""
        import torch

        margin_E = self.beta * (log_ratios_E - _clamp(baseline))
        desirable_loss_E = self.desirable_weight * (1 - torch.sigmoid(margin_E))
        return torch.where(is_desirable_E, desirable_loss_E, self.undesirable_weight * (1 - torch.sigmoid(-margin_E)))

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        log_ratios_E = self._log_ratios(policy, batch)[:, 0]
        is_desirable_E = batch.to_device(batch.is_desirable[::2])
        return self.losses(log_ratios_E, is_desirable_E, policy.baseline).sum()

    def _kl_estimate(self, policy: Policy, batch: Batch) -> torch.Tensor:
        return self._log_ratios(policy, batch)[:, 1].sum()

    def _eval_metrics(self, policy: Policy, batch: Batch) -> Mapping[str, torch.Tensor]:
        import torch

        log_ratios_E = self._log_ratios(policy, batch)[:, 0]
        is_desirable_E = batch.to_device(batch.is_desirable[::2])
        margin_E = log_ratios_E - _clamp(policy.baseline)
        return {
            "eval.preference_loss": self.losses(log_ratios_E, is_desirable_E, policy.baseline),
            "eval.preference_accuracy": ((margin_E > 0) == is_desirable_E).float(),
            "eval.preference_margin": torch.where(is_desirable_E, margin_E, -margin_E),
        }

    def _log_ratios(self, policy: Policy, batch: Batch) -> torch.Tensor:
        """(E, 2) policy-to-reference log-ratios: of each completion, and of a mismatched one for its prompt."""
        return (policy.logprobs(batch) - policy.logprobs(batch, reference=True)).view(-1, 2)


def _clamp(baseline: float | torch.Tensor) -> torch.Tensor:
    """A KL divergence is not negative, but its estimate may be."""
    import torch

    return torch.as_tensor(baseline).clamp(min=0)
