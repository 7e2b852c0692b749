"""Kahneman-Tversky optimisation: single answers that are marked as wanted or not, without pairs.

Ethayarajh et al., "KTO: Model Alignment as Prospect Theoretic Optimization", arXiv 2402.01306, equations 8 and 9. The
point that gains and losses are counted from is how far the model has moved on answers to other questions, over all
micro-batches and ranks of a step. Runs on every rank.
Differs from the paper in: nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar

import torch
from pydantic import Field

from lmray.data.batching.batch import Batch
from lmray.methods.base import Method, Objective, Policy, Takes


class Kto(Method):
    """Preferences from single answers with a mark."""

    takes: ClassVar[Takes] = "marked"
    asks_reference: ClassVar[bool] = True

    beta: Annotated[float, Field(gt=0.0)] = 0.1
    """How little the model may move away from what it was: more holds it closer."""
    desirable_weight: Annotated[float, Field(gt=0.0)] = 1.0
    """What a wanted answer counts."""
    undesirable_weight: Annotated[float, Field(gt=0.0)] = 1.0
    """What an unwanted one counts. Times the number of each, the two are to be within a third of each other."""

    def objective(self) -> Objective:
        how = {"measures": self._measures, "baseline": self._moved, "judged_by": "eval.preference_loss"}
        return Objective(self.name, self._loss, lambda batch: len(batch.answered) // 2, **how)

    def losses(self, rewards_E: torch.Tensor, wanted_E: torch.Tensor, baseline: float) -> torch.Tensor:
        """Of each answer, 0 to its weight. `baseline`: how far the model has moved."""
        apart_E = self.beta * (rewards_E - max(0.0, baseline))
        gains_E = self.desirable_weight * (1 - torch.sigmoid(apart_E))
        return torch.where(wanted_E, gains_E, self.undesirable_weight * (1 - torch.sigmoid(-apart_E)))

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        rewards_E, wanted_E = self._rewards(policy, batch)[:, 0], _wanted(batch, policy)
        return self.losses(rewards_E, wanted_E, policy.baseline).sum()

    def _moved(self, policy: Policy, batch: Batch) -> torch.Tensor:
        return self._rewards(policy, batch)[:, 1].sum()

    def _measures(self, policy: Policy, batch: Batch) -> Mapping[str, torch.Tensor]:
        rewards_E, wanted_E = self._rewards(policy, batch)[:, 0], _wanted(batch, policy)
        apart_E = rewards_E - max(0.0, policy.baseline)
        return {
            "eval.preference_loss": self.losses(rewards_E, wanted_E, policy.baseline),
            "eval.preference_accuracy": ((apart_E > 0) == wanted_E).float(),
            "eval.preference_margin": torch.where(wanted_E, apart_E, -apart_E),
        }

    def _rewards(self, policy: Policy, batch: Batch) -> torch.Tensor:
        """(E, 2) how much likelier each answer has become, and after its question the answer to another one."""
        return (policy.logprobs(batch) - policy.logprobs(batch, reference=True)).view(-1, 2)


def _wanted(batch: Batch, policy: Policy) -> torch.Tensor:
    return torch.tensor(batch.wanted[::2], device=next(policy.model.parameters()).device)
