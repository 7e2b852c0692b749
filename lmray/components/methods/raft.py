"""Reward-ranked fine-tuning (RAFT), or rejection sampling: each round, SFT on the best of each prompt's completions.

Dong et al., "RAFT: Reward rAnked FineTuning for Generative Foundation Model Alignment", arXiv 2304.06767, algorithm 1.
Runs on every rank. Shapes: P prompts, K completions per prompt.
Differs from the paper in: a prompt is skipped if its best completion is below `min_reward`, or without that, if it
is no better than the others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from lmray.components.methods._online import OnlineMethod
from lmray.components.methods.base import Objective
from lmray.components.methods.sft import sft_loss

if TYPE_CHECKING:
    import torch


class Raft(OnlineMethod):
    """Reward-ranked fine-tuning (rejection sampling): trains on the best of the policy's own completions."""

    num_trained: ClassVar[int | None] = 1

    temperature: Annotated[float, Field(gt=0.0, le=2.0)] = 1.0
    """Sampling temperature of the rollouts. Higher values give more diverse completions."""
    min_reward: float | None = None
    """Minimum reward for a completion to be trained on. Default: each prompt's best is used, unless all of its
    completions have the same reward."""

    @property
    def sampling_temperature(self) -> float:
        return self.temperature

    def advantages(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        import torch

        best_P1 = rewards_PK.argmax(dim=1, keepdim=True)
        selected_PK = torch.zeros_like(rewards_PK).scatter_(1, best_P1, 1.0)
        if self.min_reward is None:  # equal rewards may all be failures
            return selected_PK * (rewards_PK > rewards_PK.amin(dim=1, keepdim=True))
        return selected_PK * (rewards_PK >= self.min_reward)

    def partial_advantages(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        import torch

        if self.min_reward is None:
            return super().partial_advantages(rewards_PK)
        return self.advantages(rewards_PK.nan_to_num(-torch.inf))  # a completion needs no other to be good enough

    def objective(self) -> Objective:
        return Objective(self.name, sft_loss, lambda batch: batch.num_supervised, metric_for_best="eval.reward")
