"""Reward-ranked fine-tuning: of several answers of the model to a question the best is learned, round after round.

Dong et al., "RAFT: Reward rAnked FineTuning for Generative Foundation Model Alignment", arXiv 2304.06767, algorithm 1.
Runs on every rank. Shapes: P questions, K answers to each.
Differs from the paper in: a question whose best answer is below `min_reward` teaches nothing.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import torch
from pydantic import Field

from lmray.methods._online import OwnAnswers
from lmray.methods.base import Objective
from lmray.methods.sft import sft_loss


class Raft(OwnAnswers):
    """Learns the best of the model's own answers."""

    num_learned: ClassVar[int | None] = 1

    temperature: Annotated[float, Field(gt=0.0, le=2.0)] = 1.0
    """Of the answers: higher ones differ more."""
    min_reward: float | None = None
    """Reward that an answer needs to be learned. Empty: the best of each question is, however bad."""

    @property
    def draws_at(self) -> float:
        return self.temperature

    def lessons(self, rewards_PK: torch.Tensor) -> torch.Tensor:
        best_P1 = rewards_PK.argmax(dim=1, keepdim=True)
        learned_PK = torch.zeros_like(rewards_PK).scatter_(1, best_P1, 1.0)
        return learned_PK if self.min_reward is None else learned_PK * (rewards_PK >= self.min_reward)

    def objective(self) -> Objective:
        return Objective(self.name, sft_loss, lambda batch: batch.num_supervised, judged_by="eval.reward")
