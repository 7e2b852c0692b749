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
    """The number of pairs: consecutive examples form one."""
    return len(batch.completion_lengths) // 2


@dataclass(frozen=True)
class PairLogprobs:
    """Log-probabilities of the chosen and rejected completions of P pairs, summed over their tokens."""

    policy_P2: torch.Tensor
    """Under the policy, the model being trained."""
    reference_P2: torch.Tensor | None
    """Under the reference model; None for a reference-free method."""
    lengths_P2: torch.Tensor
    """Completion lengths in tokens."""

    @property
    def log_ratios(self) -> torch.Tensor:
        """(P, 2) log policy - log reference; without a reference model, log policy."""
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
        """(P,) the loss of each pair."""
        raise NotImplementedError

    def implicit_rewards(self, pair_logprobs: PairLogprobs) -> torch.Tensor:
        """(P, 2) implicit rewards, without `beta`: the model prefers the completion with the higher one."""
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
        """The implicit rewards of a made-up pair. They tell the kinds apart, also those of plug-ins: with a reference
        model or without, summed or averaged over tokens."""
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
