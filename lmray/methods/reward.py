"""A reward model: it learns to score the better of two answers higher, and is kept as a sequence classifier.

Ouyang et al., "Training language models to follow instructions with human feedback", arXiv 2203.02155, equation 1;
scores around zero: Eisenstein et al., "Helping or Herding?", arXiv 2312.09244, section 2.2. Runs on every rank.
Differs from the papers in: nothing. The head begins at zero.
Shapes: P pairs, each its better side first.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, ClassVar

import torch
from pydantic import Field
from torch.nn.functional import logsigmoid

from lmray.data.batching.batch import Batch
from lmray.methods.base import KeptModel, Method, Objective, Policy, Takes
from lmray.models.loading.classifier import as_classifier, end_scores, with_score
from lmray.models.merge_in_memory import fold
from lmray.models.precision import round_weights


class _Scorer:
    """What is kept of a model that learned to score."""

    def model(self, adapted: Any, dtype: torch.dtype) -> Any:
        """Merged in float32, and rounded once."""
        whole = adapted.float()
        return round_weights(as_classifier(fold(whole) if hasattr(whole, "get_base_model") else whole), dtype)

    def record(self, folder: Path, model: Any, parent: Mapping[str, Any]) -> None:
        """Its config says what it is."""


class Reward(Method):
    """A model that says how good answers are, from pairs."""

    takes: ClassVar[Takes] = "pairs"
    answers: ClassVar[bool] = False

    margin: Annotated[float, Field(ge=0.0)] = 0.0
    """By how much the better answer is to score higher before a pair counts as half right."""
    center_rewards_coefficient: Annotated[float, Field(ge=0.0)] = 0.0
    """How strongly scores are held around zero, so that those of several models compare; 0.01 is usual."""

    def headed(self, model: Any) -> Any:
        return with_score(model)

    def kept(self) -> KeptModel:
        return _Scorer()

    def objective(self) -> Objective:
        how = {"measures": self._measures, "judged_by": "eval.preference_loss"}
        return Objective(self.name, self._loss, lambda batch: len(batch.answered) // 2, **how)

    def losses(self, scores_P2: torch.Tensor) -> torch.Tensor:
        """(P,) the loss of each pair."""
        apart_P = scores_P2[:, 0] - scores_P2[:, 1]
        return -logsigmoid(apart_P - self.margin) + self.center_rewards_coefficient * scores_P2.sum(dim=1) ** 2

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        return self.losses(_scores(policy, batch)).sum()

    def _measures(self, policy: Policy, batch: Batch) -> Mapping[str, torch.Tensor]:
        scores_P2 = _scores(policy, batch)
        apart_P = scores_P2[:, 0] - scores_P2[:, 1]
        return {
            "eval.preference_loss": self.losses(scores_P2),
            "eval.preference_accuracy": (apart_P > 0).float() + 0.5 * (apart_P == 0).float(),
            "eval.preference_confidence": torch.sigmoid(apart_P.abs()),
            "eval.preference_margin": apart_P,
        }


def _scores(policy: Policy, batch: Batch) -> torch.Tensor:
    return end_scores(policy.model, batch.inputs, batch.lengths).view(-1, 2)
