"""Reward modeling: trains a sequence classifier to score the chosen completion above the rejected one (Bradley-Terry).

Ouyang et al., "Training language models to follow instructions with human feedback", arXiv 2203.02155, equation 1;
reward centering: Eisenstein et al., "Helping or Herding?", arXiv 2312.09244, section 2.2. Runs on every rank.
Differs from the papers in: nothing. The head is initialized to zero.
Shapes: P pairs; a dimension of size 2 holds the chosen completion first, then the rejected one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from lmray.components.methods._finalizer import MergingFinalizer
from lmray.components.methods._preference import count_pairs
from lmray.components.methods.base import DataKind, Method, ModelFinalizer, Objective, Policy

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedModel

    from lmray.data.batching.batch import Batch


class Reward(Method):
    """Reward modeling: trains a model that scores completions, from preference pairs."""

    data_kind: ClassVar[DataKind] = "pairs"
    is_generative: ClassVar[bool] = False
    validation_metrics: ClassVar[tuple[str, ...]] = (
        "eval.preference_loss",
        "eval.preference_accuracy",
        "eval.preference_confidence",
        "eval.preference_margin",
    )

    margin: Annotated[float, Field(ge=0.0)] = 0.0
    """Margin that is subtracted from the score difference of chosen and rejected completion in the loss."""
    center_rewards_coefficient: Annotated[float, Field(ge=0.0)] = 0.0
    """Weight of the penalty that centers scores around zero, which makes reward models comparable; 0.01 is typical."""

    @property
    def saves_classifier(self) -> bool:
        return not self.has_own_conversion

    def with_head(self, model: PreTrainedModel) -> PreTrainedModel:
        from lmray.models.loading.classifier import add_score_head

        return add_score_head(model)

    def finalizer(self) -> ModelFinalizer:
        return MergingFinalizer(as_classifier=True)

    def objective(self) -> Objective:
        return Objective(
            self.name, self._loss, count_pairs, eval_metrics=self._eval_metrics, metric_for_best="eval.preference_loss"
        )

    def losses(self, scores_P2: torch.Tensor) -> torch.Tensor:
        """(P,) the loss of each pair."""
        from torch.nn.functional import logsigmoid

        difference_P = scores_P2[:, 0] - scores_P2[:, 1]
        return -logsigmoid(difference_P - self.margin) + self.center_rewards_coefficient * scores_P2.sum(dim=1) ** 2

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        return self.losses(_scores(policy, batch)).sum()

    def _eval_metrics(self, policy: Policy, batch: Batch) -> Mapping[str, torch.Tensor]:
        import torch

        scores_P2 = _scores(policy, batch)
        difference_P = scores_P2[:, 0] - scores_P2[:, 1]
        return {
            "eval.preference_loss": self.losses(scores_P2),
            "eval.preference_accuracy": (difference_P > 0).float() + 0.5 * (difference_P == 0).float(),
            "eval.preference_confidence": torch.sigmoid(difference_P.abs()),
            "eval.preference_margin": difference_P,
        }


def _scores(policy: Policy, batch: Batch) -> torch.Tensor:
    from lmray.models.loading.classifier import score_sequences

    return score_sequences(policy.model, batch.inputs, batch.lengths).view(-1, 2)
