"""What the methods share that learn from pairs of a better and a worse answer: one loss a pair, and what is measured of
pairs that no weight was trained on.

Shapes: P pairs, each its better side first.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import torch

from lmray.data.batching.batch import Batch
from lmray.methods.base import Method, Objective, Policy, Takes


@dataclass(frozen=True)
class Sides:
    """Log-likelihoods of the answers of P pairs, in nats: (P, 2), better and worse."""

    learned_P2: torch.Tensor
    """Under the model that learns."""
    before_P2: torch.Tensor | None
    """Under the model as it was, where the method asks for it."""
    tokens_P2: torch.Tensor
    """Of the answers."""

    @property
    def rewards(self) -> torch.Tensor:
        """(P, 2) how much likelier an answer has become, or is."""
        return self.learned_P2 if self.before_P2 is None else self.learned_P2 - self.before_P2


class Pairs(Method):
    """Base of the methods that learn from pairs."""

    takes: ClassVar[Takes] = "pairs"

    @abstractmethod
    def losses(self, sides: Sides) -> torch.Tensor:
        """(P,) the loss of each pair."""
        raise NotImplementedError

    def scores(self, sides: Sides) -> torch.Tensor:
        """(P, 2) by which the model says which answer is better."""
        return sides.rewards

    def objective(self) -> Objective:
        how = {"measures": self._measures, "judged_by": "eval.preference_loss"}
        return Objective(self.name, self._loss, lambda batch: len(batch.answered) // 2, **how)

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        return self.losses(self._sides(policy, batch)).sum()

    def _measures(self, policy: Policy, batch: Batch) -> Mapping[str, torch.Tensor]:
        sides = self._sides(policy, batch)
        scores_P2 = self.scores(sides)
        apart_P = scores_P2[:, 0] - scores_P2[:, 1]
        return {
            "eval.preference_loss": self.losses(sides),
            "eval.preference_accuracy": (apart_P > 0).float() + 0.5 * (apart_P == 0).float(),
            "eval.preference_margin": apart_P,
            "eval.chosen_logprob": sides.learned_P2[:, 0] / sides.tokens_P2[:, 0],
            "eval.rejected_logprob": sides.learned_P2[:, 1] / sides.tokens_P2[:, 1],
        }

    def _sides(self, policy: Policy, batch: Batch) -> Sides:
        before = policy.logprobs(batch, reference=True).view(-1, 2) if self.asks_reference else None
        learned = policy.logprobs(batch).view(-1, 2)
        return Sides(learned, before, torch.tensor(batch.answered, device=learned.device).view(-1, 2))
