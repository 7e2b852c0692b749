"""Base of the preference methods, which train on pairs of a chosen and a rejected completion.

Shapes: P pairs; a dimension of size 2 holds the chosen completion first, then the rejected one.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from lmray.components.methods.base import DataKind, Method, Objective, Policy

if TYPE_CHECKING:
    import torch

    from lmray.data.batching.batch import Batch


def count_pairs(batch: Batch) -> int:
    """The number of pairs in `batch`. Two consecutive examples form a pair."""
    return len(batch.completion_lengths) // 2


@dataclass(frozen=True)
class PairLogprobs:
    """Log-probabilities of the chosen and rejected completions of P pairs, summed over their tokens."""

    policy_P2: torch.Tensor
    """The log-probabilities under the model being trained. Column 0 is the chosen completion, and column 1 is the
    rejected completion."""
    reference_P2: torch.Tensor | None
    """The log-probabilities under the reference model. None for a method without a reference model."""
    lengths_P2: torch.Tensor
    """Completion lengths in tokens."""

    @property
    def log_ratios(self) -> torch.Tensor:
        """The policy's log-probabilities minus the reference model's log-probabilities, with shape (P, 2). Without a
        reference model, nothing is subtracted."""
        return self.policy_P2 if self.reference_P2 is None else self.policy_P2 - self.reference_P2


class PreferenceMethod(Method):
    """Base of the methods that train on preference pairs."""

    data_kind: ClassVar[DataKind] = "pairs"
    validation_metrics: ClassVar[tuple[str, ...]] = (
        "eval.preference_loss",
        "eval.preference_accuracy",
        "eval.preference_margin",
        "eval.chosen_logprob",
        "eval.rejected_logprob",
    )

    @abstractmethod
    def losses(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        """Returns the loss of each pair, with shape (P,)."""
        raise NotImplementedError

    def implicit_rewards(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        """Returns the implicit reward of each completion, with shape (P, 2), not scaled by `beta`. The model prefers
        the completion with the higher reward."""
        return pair_logprobs.log_ratios

    def objective(self) -> Objective:
        return Objective(
            self.name, self._loss, count_pairs, eval_metrics=self._eval_metrics, metric_for_best="eval.preference_loss"
        )

    def get_metric_settings(self, metric: str) -> Mapping[str, Any]:
        if metric in ("eval.chosen_logprob", "eval.rejected_logprob"):
            return {}
        if metric == "eval.preference_accuracy":
            return {"implicit_reward": self._identify_implicit_reward()}
        return super().get_metric_settings(metric)

    def _identify_implicit_reward(self) -> list[float]:
        """Returns the implicit rewards of a made-up pair, as a fingerprint of the reward's formula.

        The numbers show whether the formula uses a reference model, and whether it sums or averages over tokens. This
        also works for the formulas of plug-ins.
        """
        import torch

        reference_P2 = torch.tensor([[-5.0, -17.0]]) if self.needs_reference else None
        pair = PairLogprobs(torch.tensor([[-3.0, -11.0]]), reference_P2, torch.tensor([[2, 4]]))
        return self.implicit_rewards(pair)[0].tolist()

    def _loss(self, policy: Policy, batch: Batch) -> torch.Tensor:
        return self.losses(self._pair_logprobs(policy, batch)).sum()

    def _eval_metrics(self, policy: Policy, batch: Batch) -> Mapping[str, torch.Tensor]:
        pair_logprobs = self._pair_logprobs(policy, batch)
        rewards_P2 = self.implicit_rewards(pair_logprobs)
        margin_P = rewards_P2[:, 0] - rewards_P2[:, 1]
        return {
            "eval.preference_loss": self.losses(pair_logprobs),
            "eval.preference_accuracy": (margin_P > 0).float() + 0.5 * (margin_P == 0).float(),
            "eval.preference_margin": margin_P,
            "eval.chosen_logprob": pair_logprobs.policy_P2[:, 0] / pair_logprobs.lengths_P2[:, 0],
            "eval.rejected_logprob": pair_logprobs.policy_P2[:, 1] / pair_logprobs.lengths_P2[:, 1],
        }

    def _pair_logprobs(self, policy: Policy, batch: Batch) -> PairLogprobs:
        reference_P2 = policy.logprobs(batch, reference=True).view(-1, 2) if self.needs_reference else None
        policy_P2 = policy.logprobs(batch).view(-1, 2)
        lengths_P2 = batch.to_device(batch.completion_lengths).view(-1, 2)
        return PairLogprobs(policy_P2, reference_P2, lengths_P2)
