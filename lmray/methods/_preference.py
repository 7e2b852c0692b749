"""Base of the preference methods, which train on pairs of a chosen and a rejected completion.

Shapes: P pairs; a dimension of size 2 holds the chosen completion first, then the rejected one.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import torch

from lmray.data.batching.batch import Batch
from lmray.methods.base import Method, Objective, Policy, Takes


def count_pairs(batch: Batch) -> int:
    """The number of pairs: consecutive examples form one."""
    return len(batch.answered) // 2


@dataclass(frozen=True)
class Sides:
    """Log-probabilities of the chosen and rejected completions of P pairs, summed over their tokens."""

    learned_P2: torch.Tensor
    """Under the policy, the model being trained."""
    before_P2: torch.Tensor | None
    """Under the reference model; None for a reference-free method."""
    tokens_P2: torch.Tensor
    """Completion lengths in tokens."""

    @property
    def rewards(self) -> torch.Tensor:
        """(P, 2) log policy - log reference; without a reference model, log policy."""
        return self.learned_P2 if self.before_P2 is None else self.learned_P2 - self.before_P2


class Pairs(Method):
    """Base of the methods that train on preference pairs."""

    takes: ClassVar[Takes] = "pairs"

    @abstractmethod
    def losses(self, pair_logprobs: Sides) -> torch.Tensor:
        """(P,) the loss of each pair."""
        raise NotImplementedError

    def scores(self, pair_logprobs: Sides) -> torch.Tensor:
        """(P, 2) implicit rewards, without `beta`: the model prefers the completion with the higher one."""
        return pair_logprobs.rewards

    def objective(self) -> Objective:
        return Objective(
            self.name, self._loss, count_pairs, measures=self._eval_metrics, judged_by="eval.preference_loss"
        )

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        return self.losses(self._pair_logprobs(policy, batch)).sum()

    def _eval_metrics(self, policy: Policy, batch: Batch) -> Mapping[str, torch.Tensor]:
        pair_logprobs = self._pair_logprobs(policy, batch)
        rewards_P2 = self.scores(pair_logprobs)
        margin_P = rewards_P2[:, 0] - rewards_P2[:, 1]
        return {
            "eval.preference_loss": self.losses(pair_logprobs),
            "eval.preference_accuracy": (margin_P > 0).float() + 0.5 * (margin_P == 0).float(),
            "eval.preference_margin": margin_P,
            "eval.chosen_logprob": pair_logprobs.learned_P2[:, 0] / pair_logprobs.tokens_P2[:, 0],
            "eval.rejected_logprob": pair_logprobs.learned_P2[:, 1] / pair_logprobs.tokens_P2[:, 1],
        }

    def _pair_logprobs(self, policy: Policy, batch: Batch) -> Sides:
        reference_P2 = policy.logprobs(batch, reference=True).view(-1, 2) if self.asks_reference else None
        policy_P2 = policy.logprobs(batch).view(-1, 2)
        return Sides(policy_P2, reference_P2, torch.tensor(batch.answered, device=policy_P2.device).view(-1, 2))
